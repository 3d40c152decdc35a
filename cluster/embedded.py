"""Reads the arguments of ``join``, and implements ``local``, which needs no Raft group."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, Final

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.operations import voter_count
from tenure.cluster.net import memory_pair
from tenure.cluster.net.discovery import Discover, parse_discover
from tenure.cluster.net.secrets import Secret, Secrets
from tenure.cluster.net.tls import Tls
from tenure.cluster.node import NodeConfig
from tenure.cluster.platform import wall_clock
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import ChangeOutcome, Connection, Env, Hello, Welcome
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.server.handlers import NO_GROUP
from tenure.cluster.server.server import Server
from tenure.cluster.storage import Durability
from tenure.core.arguments import Seconds, flag, timeout_s
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.runtime.address import Address
from tenure.core.runtime.io_thread import IoThread

READY_TIMEOUT_S: Final = 30.0
REPLACE_AFTER_MIN_S: Final = 1.0
ZONE_MAX_CHARS: Final = 255

ELECTIONS: Final = {
    "low": (0.15, 0.3, 0.04),
    "default": (0.3, 0.6, 0.075),
    "region": (1.0, 2.0, 0.25),
}
"""The minimum election timeout, maximum election timeout and heartbeat interval of each preset, in seconds.

``low`` suits a quiet local network, and ``region`` suits round trips of about 100 ms.
"""


def election(name: str) -> tuple[float, float, float]:
    """Return the timing preset with this name from ``ELECTIONS``. Raises UsageError for an unknown name."""
    if name not in ELECTIONS:
        raise UsageError(f"unknown election preset {name!r}", f"choose one of {', '.join(ELECTIONS)}")
    return ELECTIONS[name]


def _path(data_dir: object) -> str | None:
    if data_dir is None:
        return None
    if not (isinstance(data_dir, str) or hasattr(data_dir, "__fspath__")) or "\0" in str(data_dir):
        raise UsageError(f"data_dir={data_dir!r} is not a path", "pass a string or a pathlib.Path, or omit data_dir")
    return str(data_dir)


def _peers(peers: object) -> tuple[str, ...]:
    if not isinstance(peers, Iterable):
        raise UsageError(
            f"peers must be a string or a list, not {type(peers).__name__}",
            "pass the addresses of all nodes, as a comma-separated string or as a list",
        )
    texts = peers.split(",") if isinstance(peers, str) else list(peers)
    return tuple(str(Address.parse(text, what="peer")) for text in texts if not isinstance(text, str) or text.strip())


def parse_zone(zone: object) -> str:
    """Validate the name of a zone. None becomes an empty string, which stands for this host."""
    if zone is not None and not (isinstance(zone, str) and zone.isprintable() and 0 < len(zone) <= ZONE_MAX_CHARS):
        raise UsageError(f"zone must have 1 to {ZONE_MAX_CHARS} characters, got {zone!r:.80}", 'pass "eu-west-1a"')
    return zone or ""


def parse_cluster_id(cluster_id: object) -> bytes:
    """Convert a cluster id from its hexadecimal form. None becomes empty bytes."""
    if cluster_id is not None and not (isinstance(cluster_id, str) and re.fullmatch("[0-9a-fA-F]{32}", cluster_id)):
        raise UsageError(
            f"cluster_id must be 32 hexadecimal digits, got {cluster_id!r:.80}", "copy it from 'tenure status'"
        )
    return bytes.fromhex(cluster_id or "")


def node_config(
    listen: str,
    peers: str | Iterable[str],
    *,
    discover: Discover,
    voters: int,
    replace_after: Seconds,
    zone: str | None,
    cluster_id: str | None,
    node_process: bool,
    single: bool,
    data_dir: str | None,
    ephemeral: bool,
    durability: Durability,
    secret: Secret,
    tls: Tls | None,
    insecure: bool,
    advertise: str | None,
    election_preset: str,
    metrics: str | None,
    metrics_names: Iterable[str],
) -> NodeConfig:
    """Build a ``NodeConfig`` from the arguments of ``join``. Raises UsageError if they are invalid."""
    shortest_s, longest_s, heartbeat_s = election(election_preset)
    config = NodeConfig(
        listen=Address.parse(listen, what="listen"),
        peers=_peers(peers),
        advertise=None if advertise is None else Address.parse(advertise, what="advertise"),
        data_dir=_path(data_dir),
        ephemeral=flag(ephemeral, "ephemeral"),
        durability=durability,
        single=flag(single, "single"),
        secrets=Secrets.of(secret),
        tls=tls,
        insecure=flag(insecure, "insecure"),
        election_min_s=shortest_s,
        election_max_s=longest_s,
        heartbeat_s=heartbeat_s,
        metrics=None if metrics is None else Address.parse(metrics, what="metrics"),
        metrics_names=(metrics_names,) if isinstance(metrics_names, str) else tuple(metrics_names),
        discover=None if discover is None else parse_discover(discover),
        voters=voter_count(voters),
        replace_after_s=timeout_s(replace_after, "replace_after", least=REPLACE_AFTER_MIN_S),
        zone=parse_zone(zone),
        cluster_id=parse_cluster_id(cluster_id),
        node_process=flag(node_process, "node_process"),
    )
    config.check()
    # This process also connects to the Raft leader as a client, so it needs the client secret too.
    config.secrets.of_role("client")
    # The node may start much later, in a process that has changed its working directory.
    return config if config.ephemeral else replace(config, data_dir=os.path.abspath(config.directory))


LOCAL_ADDRESS = "local"


class LocalLog:
    """A ``ports.ReplicatedLog`` without replication. It commits each command as soon as it is proposed."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._index = 0
        self.node_id = LOCAL_ADDRESS
        self.term = 1
        self.is_leader = True
        self.leader: str | None = LOCAL_ADDRESS

    def propose(self, command: bytes) -> int | None:
        self._index += 1
        self._server.apply(self._index, self.term, command)
        return self._index

    def replays(self, index: int) -> bool:
        return False

    def has_fresh_majority(self) -> bool:
        return True

    def status(self) -> dict[str, Any]:
        me = {
            "node_id": LOCAL_ADDRESS,
            "role": "leader",
            "match_index": self._index,
            "lag": 0,
            "connected": True,
            "voter": True,
        }
        return {
            "node_id": LOCAL_ADDRESS,
            "role": "leader",
            "term": self.term,
            "leader": LOCAL_ADDRESS,
            "has_quorum": True,
            "members": [{**me, "level": FORMAT_LEVEL}],
            "last_index": self._index,
            "commit_index": self._index,
            "applied_index": self._index,
            "caught_up": True,
        }

    def node_ended(self, boot_key: bytes) -> None:
        """Do nothing, because there are no other nodes."""

    def change_members(self, add: bool, node_id: str, request: bytes, settled: Callable[[ChangeOutcome], None]) -> None:
        settled(NO_GROUP)

    def transfer_leadership(self, to: str | None, settled: Callable[[ChangeOutcome], None]) -> None:
        settled(NO_GROUP)

    def close(self) -> None:
        self.is_leader = False


class LocalNode:
    """The in-memory node behind ``local``, which uses no network and no files. See ``node.Node`` for a Raft node.

    Raises:
        CoordinationError: the wall clock is outside the range from which fencing tokens can be derived.
    """

    def __init__(self, env: Env) -> None:
        if why := wall_clock.rejection_reason(env.wall()):
            raise CoordinationError(why)
        self._env = env
        self.server = Server(env, new_cluster_id=lambda: env.entropy(16), peers_wall_s=env.wall)
        self.log = LocalLog(self.server)
        self.server.bind(self.log)
        self.server.role_changed(True, self.log.term, LOCAL_ADDRESS)

    async def open_client(self, hello: Hello) -> tuple[Connection, Welcome]:
        ours, theirs = memory_pair(self._env, hello)
        self.server.client_connected(theirs)
        return ours, self.server.welcome(hello)

    def close(self) -> None:
        self.server.close()
        self.log.close()


class LocalConnector(Connector):
    """Connects clients to a ``LocalNode`` on the same event loop."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.endpoints = [LOCAL_ADDRESS]

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        del env, address
        return await self.node.open_client(hello)


def open_local(node_id: str | None) -> RaftBackend:
    io = IoThread("tenure-local", RealEnv)
    try:
        node = io.run(_start_local(io.env))
        client = RaftBackend(
            LocalConnector(node), store="local", role="admin", node_id=node_id, io=io, at_close=node.close
        )
        client.close_when_unreferenced()
        return client
    except BaseException:
        io.stop()
        raise


async def _start_local(env: Env) -> LocalNode:
    return LocalNode(env)
