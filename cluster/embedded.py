"""Runs a node and its client in one process: ``join`` for a Raft group, and ``local`` for a standalone process."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.connect import open_client
from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.witness import Witness
from tenure.cluster.drain import NodeDrain
from tenure.cluster.net import memory_pair
from tenure.cluster.net.secrets import Secret, Secrets
from tenure.cluster.net.tls import Tls
from tenure.cluster.node import Node, NodeConfig
from tenure.cluster.platform import wall_clock
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import ChangeOutcome, Connection, Env, Hello, Welcome
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.server.server import Server
from tenure.cluster.storage import Durability
from tenure.core.arguments import flag
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.runtime.address import Address
from tenure.core.runtime.io_thread import IoService, IoThread
from tenure.core.runtime.processes import can_monitor
from tenure.core.runtime.waiters import report_blocked_loop

READY_TIMEOUT_S: Final = 30.0

ELECTIONS: Final = {
    "low": (0.15, 0.3, 0.04),
    "default": (0.3, 0.6, 0.075),
    "region": (1.0, 2.0, 0.25),
}
"""The minimum election timeout, maximum election timeout and heartbeat interval of each preset, in seconds.

``low`` suits a quiet local network, and ``region`` suits round trips of about 100 ms.
"""

R = TypeVar("R")


class NodeConnector:
    """Connects a client to this process's node in memory, and to the other nodes over sockets."""

    def __init__(self, node: Node, config: NodeConfig) -> None:
        self._node = node
        addresses = [node.address, *(peer for peer in config.peers if peer != node.address)]
        self.sockets = TcpConnector(addresses, config.secrets, tls=node.tls)
        self.endpoints = self.sockets.endpoints

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        if address == self._node.address:
            return await self._node.open_client(hello)
        return await self.sockets.open(env, address, hello)


def election(name: str) -> tuple[float, float, float]:
    """Return the timing preset with this name from ``ELECTIONS``. Raises UsageError for an unknown name."""
    if name not in ELECTIONS:
        raise UsageError(f"unknown election preset {name!r}", f"choose one of {', '.join(ELECTIONS)}")
    return ELECTIONS[name]


def node_config(
    listen: str,
    peers: str | Iterable[str],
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
    if not isinstance(peers, Iterable):
        raise UsageError(
            f"peers must be a string or a list, not {type(peers).__name__}",
            "pass the addresses of all nodes, as a comma-separated string or as a list",
        )
    texts = peers.split(",") if isinstance(peers, str) else list(peers)
    if data_dir is not None and (
        not (isinstance(data_dir, str) or hasattr(data_dir, "__fspath__")) or "\0" in str(data_dir)
    ):
        raise UsageError(f"data_dir={data_dir!r} is not a path", "pass a string or a pathlib.Path, or omit data_dir")
    shortest_s, longest_s, heartbeat_s = election(election_preset)
    config = NodeConfig(
        listen=Address.parse(listen, what="listen"),
        peers=tuple(
            str(Address.parse(text, what="peer")) for text in texts if not isinstance(text, str) or text.strip()
        ),
        advertise=None if advertise is None else Address.parse(advertise, what="advertise"),
        data_dir=None if data_dir is None else str(data_dir),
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
    )
    config.check()
    # This process also connects to the Raft leader as a client, so it needs the client secret too.
    config.secrets.of_role("client")
    return config


def open_embedded(
    config: NodeConfig, node_id: str | None, ready_timeout_s: float, drain_s: float
) -> tuple[RaftBackend, Callable[[], RaftBackend]]:
    """Start a node. Return its client, and a function that opens another client in a forked child."""
    report_blocked_loop()
    io = IoThread("tenure-node", RealEnv)
    node: Node | None = None

    def fatal(why: str) -> None:
        # If the node fails before ``node`` is assigned, ``ready`` raises the error instead.
        if node is not None:
            io.env.call_soon(node.close)

    try:
        node = io.run(IoService(io, lambda: Node.start(io.env, config, fatal), _stop_node).begin())
        if ready_timeout_s:
            io.run(node.ready(ready_timeout_s))
        connector = NodeConnector(node, config)
        drain = NodeDrain(io.env, connector.sockets, drain_s, lambda: node, node.on_exit)
        client = RaftBackend(connector, node_id=node_id, io=io, at_close=drain.close)
        client.shutdown.drain = drain
        client.enable_death_detection(node.server.table.cluster_id, node.net.boot_key)
        return client, functools.partial(open_client, connector.sockets, node_id=node_id)
    except BaseException:
        io.stop()
        raise


async def run_node(config: NodeConfig, stop: asyncio.Event, ready: Callable[[], None]) -> None:
    """Run a node on the current event loop until ``stop`` is set. ``ready`` is called once a Raft leader is known.

    Raises:
        UsageError, CoordinationError: the node could not start, or had to stop.
    """
    monitors_processes = can_monitor()
    env = RealEnv(asyncio.get_running_loop())
    node = await Node.start(env, config, lambda why: stop.set())
    # This client only reports dead processes on this machine, and does not connect until it has one to report.
    client = Dispatcher(env, NodeConnector(node, config), Hello("client", node.address, env.entropy(16)))
    witness = Witness(env, client)
    witness.register(node.net.boot_key)
    client.listeners = (witness,)
    try:
        waiting = asyncio.ensure_future(node.ready(float("inf")))
        stopping = asyncio.ensure_future(stop.wait())
        await asyncio.wait({waiting, stopping}, return_when=asyncio.FIRST_COMPLETED)
        if waiting.done() and not waiting.cancelled() and waiting.exception() is None and not stop.is_set():
            if monitors_processes:
                witness.linked(node.server.table.cluster_id)
            ready()
        await stopping
        waiting.cancel()
    finally:
        client.stop()
        node.close()
        await node.net.wait_closed()
        env.close()
    if node.failure is not None:
        raise node.failure


async def _stop_node(node: Node) -> None:
    node.close()
    await node.net.wait_closed()


LOCAL_ADDRESS = "local"
_NO_GROUP = ChangeOutcome(
    "refused", "a local coordinator has no Raft group", "use tenure.join() or tenure.connect() to work with one"
)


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
        settled(_NO_GROUP)

    def transfer_leadership(self, to: str | None, settled: Callable[[ChangeOutcome], None]) -> None:
        settled(_NO_GROUP)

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


class LocalConnector:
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
