"""A node and its client in one process: ``join``, and ``local`` for a process without a raft group."""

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
from tenure.cluster.drain import DRAIN_TIMEOUT_S, NodeDrain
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
from tenure.core.arguments import Seconds, flag, limit_s
from tenure.core.coordinator import Coordinator
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.runtime.address import Address
from tenure.core.runtime.io_thread import IoService, IoThread
from tenure.core.runtime.processes import can_meet
from tenure.core.runtime.waiters import report_blocked_loop

READY_TIMEOUT_S: Final = 30.0

ELECTIONS: Final = {
    "low": (0.15, 0.3, 0.04),
    "default": (0.3, 0.6, 0.075),
    "region": (1.0, 2.0, 0.25),
}
"""By name: the shortest and the longest election timeout and the heartbeat, in seconds. ``low`` is for a quiet local network, ``region``
for round trips of about 100 ms."""

R = TypeVar("R")


class NodeConnector:
    """Connects clients to this process's node in memory, and to the other nodes by their sockets."""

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
    """Return the entry of ``ELECTIONS`` with this name. Raises UsageError if there is none."""
    if name not in ELECTIONS:
        raise UsageError(f"election {name!r} is not known", f"choose one of {', '.join(ELECTIONS)}")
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
    rhythm: str,
    metrics: str | None,
    metrics_names: Iterable[str],
) -> NodeConfig:
    """Check the arguments of ``join``. Raises UsageError."""
    if not isinstance(peers, Iterable):
        raise UsageError(f"peers is {type(peers).__name__}", "give the addresses of all nodes, as text or as a list")
    texts = peers.split(",") if isinstance(peers, str) else list(peers)
    if data_dir is not None and (
        not (isinstance(data_dir, str) or hasattr(data_dir, "__fspath__")) or "\0" in str(data_dir)
    ):
        raise UsageError(f"data_dir={data_dir!r} is not a path", "give a path, or leave it out")
    shortest_s, longest_s, heartbeat_s = election(rhythm)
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
    # This process is also a client of the node that leads.
    config.secrets.of_role("client")
    return config


def join(
    listen: str,
    peers: str | Iterable[str] = (),
    *,
    single: bool = False,
    data_dir: str | None = None,
    ephemeral: bool = False,
    durability: Durability = "fsync",
    node_id: str | None = None,
    secret: Secret = None,
    tls: Tls | None = None,
    insecure: bool = False,
    advertise: str | None = None,
    election: str = "default",
    metrics: str | None = None,
    metrics_names: Iterable[str] = (),
    ready_timeout: Seconds = READY_TIMEOUT_S,
    drain_timeout: Seconds = DRAIN_TIMEOUT_S,
) -> Coordinator:
    """Become a node of a raft group, in this process. Programs that end should use ``connect``: they would take the majority with them.

    Args:
        listen: the address that this node listens on, for nodes and clients.
        peers: the addresses of all members, the same list for each. It may contain this node's own address.
        single: run a raft group of one. Nothing takes over when this process ends, so you must ask for it.
        data_dir: the directory of the journal, for this node alone. None: ``./tenure-data/<address>``.
        ephemeral: keep nothing on disk. After each start the node copies everything from the others before it votes.
        durability: what the journal survives: ``"fsync"`` power cuts, ``"process"`` only kills of the process.
        node_id: the name that people see for this holder. None: ``hostname:pid``.
        secret: the secret of all nodes and clients, or a mapping from ``"peer"``, ``"client"`` and ``"admin"`` to one secret each.
        tls: files for TLS. None: no TLS.
        insecure: let other machines connect without a secret or TLS.
        advertise: the address under which the other nodes reach this one, if that is not ``listen``.
        election: how long the group waits for a silent leader: ``"default"`` (0.3 to 0.6 s), ``"low"`` or ``"region"`` (see ``ELECTIONS``).
        metrics, metrics_names: an address for Prometheus to scrape, and the names that the page may show with their holders.
        ready_timeout: seconds to wait for a raft leader, 0 to 1 day. 0 returns at once, so that your program starts although the
            other members do not run yet. Until they do, verbs raise ``Unavailable``, and latches and schedules wait.
        drain_timeout: seconds, 0 to 1 day. If the other nodes would lose their quorum without this one, ``close`` keeps it running
            for at most this long, so that they can finish their work and release their leases.

    Returns:
        A coordinator. Closing it stops the node, too. In a forked child it is a client of this node and its peers.

    Raises:
        UsageError: a bad argument, or an address or directory that cannot be used. Nothing was started.
        Unavailable: there was no raft leader within ``ready_timeout``, because too few members run.
        AuthenticationError, ProtocolError: the same, because a member and this node refused each other: different secrets, different peers.
        CoordinationError: the data directory is damaged, or the node had to stop (a full disk, a removal from the raft group).
    """
    config = node_config(
        listen, peers, single, data_dir, ephemeral, durability, secret, tls, insecure, advertise, election, metrics, metrics_names
    )  # fmt: skip
    return _start(config, node_id, limit_s(ready_timeout, "ready_timeout"), limit_s(drain_timeout, "drain_timeout"))


def _start(config: NodeConfig, node_id: str | None, patience_s: float, drain_s: float) -> Coordinator:
    report_blocked_loop()
    io = IoThread("tenure-node", RealEnv)
    node: Node | None = None

    def fatal(why: str) -> None:
        # ``ready`` raises the reason if the node stops before this variable is set.
        if node is not None:
            io.env.call_soon(node.close)

    try:
        node = io.run(IoService(io, lambda: Node.start(io.env, config, fatal), _end).begin())
        if patience_s:
            io.run(node.ready(patience_s))
        connector = NodeConnector(node, config)
        drain = NodeDrain(io.env, connector.sockets, drain_s, lambda: node, node.leave)
        client = RaftBackend(connector, node_id=node_id, io=io, at_close=drain.close)
        client.shutdown.drain = drain
        client.let_others_watch(node.server.table.cluster_id, node.net.boot_key)
        return Coordinator(client, functools.partial(open_client, connector.sockets, node_id=node_id), node_id)
    except BaseException:
        io.stop()
        raise


async def run_node(config: NodeConfig, stop: asyncio.Event, ready: Callable[[], None]) -> None:
    """Run one node on the running loop until ``stop`` is set. ``ready`` is called when a raft leader is known.

    Raises:
        UsageError, CoordinationError: the node could not start, or had to stop.
    """
    watches = can_meet()
    env = RealEnv(asyncio.get_running_loop())
    node = await Node.start(env, config, lambda why: stop.set())
    # It reports processes of this machine that die. Until then it has no connection.
    client = Dispatcher(env, NodeConnector(node, config), Hello("client", node.address, env.entropy(16)))
    witness = Witness(env, client)
    witness.register(node.net.boot_key)
    client.listeners = (witness,)
    try:
        waiting = asyncio.ensure_future(node.ready(float("inf")))
        stopping = asyncio.ensure_future(stop.wait())
        await asyncio.wait({waiting, stopping}, return_when=asyncio.FIRST_COMPLETED)
        if waiting.done() and not waiting.cancelled() and waiting.exception() is None and not stop.is_set():
            if watches:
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


async def _end(node: Node) -> None:
    node.close()
    await node.net.wait_closed()


LOCAL_ADDRESS = "local"
_ALONE = ChangeOutcome("refused", "this is one process without a raft group", "join or connect to one")


class LocalLog:
    """A ``ports.ReplicatedLog`` without a raft group: it commits each command when it is proposed."""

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
            "abreast": True,
        }

    def node_ended(self, boot_key: bytes) -> None:
        """There is no other node."""

    def change_members(self, add: bool, node_id: str, request: bytes, settled: Callable[[ChangeOutcome], None]) -> None:
        settled(_ALONE)

    def transfer_leadership(self, to: str | None, settled: Callable[[ChangeOutcome], None]) -> None:
        settled(_ALONE)

    def close(self) -> None:
        self.is_leader = False


class LocalNode:
    """The node behind ``local``, without network and files. ``node.Node`` is the one with a raft group.

    Raises:
        CoordinationError: tokens cannot begin at the time of the wall clock.
    """

    def __init__(self, env: Env) -> None:
        if why := wall_clock.objection(env.wall()):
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
    """Connects clients to a ``LocalNode`` on the same loop."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.endpoints = [LOCAL_ADDRESS]

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        del env, address
        return await self.node.open_client(hello)


def local(*, node_id: str | None = None) -> Coordinator:
    """Return a coordinator without network and files, for tests and for programs that run as one process.

    Leases work as in a raft group, and it may also revoke them. Each call makes a separate one.
    """
    io = IoThread("tenure-local", RealEnv)
    try:
        node = io.run(_start_local(io.env))
        client = RaftBackend(
            LocalConnector(node), store="local", role="admin", node_id=node_id, io=io, at_close=node.close
        )
        client.end_when_forgotten()
        return Coordinator(client)
    except BaseException:
        io.stop()
        raise


async def _start_local(env: Env) -> LocalNode:
    return LocalNode(env)
