"""Implements ``join``, which shares one node among all processes that use the same data directory.

The process that gets the lock runs the node, and the others are its clients. When that process exits, the system
releases the lock and another process starts the node with the same directory. To the Raft group, this looks like a
restart of one node. ``replica_files`` describes the locks.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from functools import partial
from typing import Any, Final

from tenure.cluster.client import operations
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.config import ANY_HOSTS, READY_TIMEOUT_S, NodeConfig
from tenure.cluster.net.discovery import Discovery
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.ancestors import joined_ancestor, marking_children
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection, DataReplaced, DirectoryInUse, Env, Hello, InUse, Welcome
from tenure.cluster.platform.wakeup import Wakeup
from tenure.cluster.replica.delay import DelayMeter
from tenure.cluster.replica.drain import check_drain_timeout
from tenure.cluster.replica.node_process import ChildRunner
from tenure.cluster.replica.replica import Replica
from tenure.cluster.replica.replica_files import NODE, SUCCESSORS, ProcessRole, ReplicaFiles, shared_directory
from tenure.core.limits import FORMING_S
from tenure.core.shutdown import Shutdown
from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.backoff import doubled
from tenure.runtime.call_loop import Call
from tenure.runtime.env import process_id
from tenure.runtime.errors import CoordinationError, Unavailable
from tenure.runtime.io_thread import IoService, IoThread
from tenure.runtime.waiters import report_blocked_loop

logger = logs.Logger(__name__)

LOCK_RETRY_S: Final = 0.1
# How often the node's process checks that the lock files still exist.
LOCK_FILE_CHECK_S: Final = 0.5
# How long to keep trying to start the node after getting the lock. The data directory may still be in use by an exiting
# process, or by a node whose lock file was deleted.
START_TIMEOUT_S: Final = 2.0
RETRY_S: Final = 0.05
READY_POLL_S: Final = 0.01
READY_POLL_MAX_S: Final = 0.25
# How much longer than its own timeout a child process may take to report the end of its drain.
CHILD_SLACK_S: Final = 0.5
FAILURE_BACKOFF_S: Final = 2.0
FAILURE_BACKOFF_MAX_S: Final = 30.0


class ProcessPhase(enum.Enum):
    """How far this process is in its life. In every phase but the first, it runs the node if it gets the lock."""

    CLIENT = enum.auto()  # It descends from a process of the replica, and stays in this phase.
    SERVING = enum.auto()  # It counts as a successor.
    CLOSING = enum.auto()  # The application is finishing its work.
    DRAINING = enum.auto()  # That work is done, and only the node may still be needed.


class SharedNode:
    """Runs the replica's node while this process holds the lock. Use it on the I/O thread's event loop.

    It implements ``shutdown.Drain``.

    Attributes:
        client: this process's client. Closing it closes this object.
        runner: runs the node, while this process holds the lock.
    """

    def __init__(
        self, io: IoThread[RealEnv], config: NodeConfig, node_id: str | None, drain_s: float, call_timeout_s: float
    ) -> None:
        env = self._env = io.env
        self._config = config
        self.timeout_s = drain_s
        self.runner: Replica | ChildRunner | None = None
        self._failure: CoordinationError | None = None
        self._backoff_s = FAILURE_BACKOFF_S
        self._drain_until = float("inf")
        self._wakeup = Wakeup(env)
        self._settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        directory = shared_directory(config)
        ancestor = joined_ancestor(directory)
        self._phase = ProcessPhase.SERVING if ancestor is None else ProcessPhase.CLIENT
        with contextlib.ExitStack() as opened:
            self.files = ReplicaFiles(
                config, env.wall(), ProcessRole.WORKER if ancestor is None else ProcessRole.CLIENT
            )
            opened.callback(self.files.close)
            if ancestor is None:
                opened.enter_context(marking_children(directory))
            else:
                logger.info("shared_node.client_only node=%s ancestor=%d", config.address, ancestor)
            self.client = ReplicaBackend(self, config, node_id, call_timeout_s, io)
            self._opened = opened.pop_all()
        self._running = env.spawn(self._run(), "tenure-shared-node")

    async def wait_started(self, ready_timeout_s: float) -> None:
        """Wait until some process runs the node, and then until the replica is ready unless the timeout is 0.

        Raises:
            Unavailable, AuthenticationError, ProtocolError: the replica was not ready in time.
            CoordinationError: the node could not start in this process, or had to stop.
        """
        await asyncio.shield(self._settled)
        until = self._env.clock() + ready_timeout_s
        pause_s = READY_POLL_S
        while ready_timeout_s and not self.files.state.ready:
            if self._failure is not None and not isinstance(self._failure, DirectoryInUse):
                raise self._failure
            if self._env.clock() >= until:
                problem = self.files.state.problem or Unavailable("its node has not started", "see the log")
                text = f"node {self.files.state.address or self._config.address} was not ready within"
                raise type(problem)(f"{text} {ready_timeout_s:g} s: {problem.detail}", problem.hint)
            await asyncio.sleep(pause_s)
            # Many replicas that wait on one machine must leave the CPU to those that form the group.
            pause_s = min(1.1 * pause_s, READY_POLL_MAX_S)
        self._refresh()

    def _refresh(self) -> None:
        self.files.restore()
        self.files.refresh()

    # Running the node.

    async def _run(self) -> None:
        """Keep trying to get the lock, and run the node while this process holds it."""
        while True:
            try:
                pause_s = await self._try_to_run_node()
            except Exception as error:
                if isinstance(error, DirectoryInUse):
                    # A busy sibling may run the node, and not have noticed yet that its lock files were deleted.
                    self._settle()
                if not self._settled.done():
                    self._settled.set_exception(error)
                    return
                # Keep retrying, because the cause may be a temporary shortage of file descriptors or memory.
                known = isinstance(error, CoordinationError)
                logger.error(
                    "shared_node.takeover_failed node=%s reason=%s", self._config.address, error, exc_info=not known
                )
                unexpected = Unavailable(f"the node could not start: {error!r}", "see the log")
                self._failure = error if isinstance(error, CoordinationError) else unexpected
                pause_s = self._back_off()
            finally:
                self.files.release(NODE)
            until = self._env.clock() + pause_s
            while (left_s := until - self._env.clock()) > 0:
                await asyncio.sleep(min(left_s, LOCK_RETRY_S))
                self._refresh()

    async def _try_to_run_node(self) -> float:
        """Run the node if this process gets the lock. Returns the seconds to wait before the next attempt."""
        runner = await self._start_node()
        if runner is None:
            self._failure = None
            self._settle()
            return LOCK_RETRY_S
        started = self._env.clock()
        await self._supervise(runner)
        # The node failed, so back off to let another process take over. Reset the backoff if it ran for a long time.
        if self._env.clock() - started > FAILURE_BACKOFF_MAX_S:
            self._backoff_s = FAILURE_BACKOFF_S
        return self._back_off()

    async def _start_node(self) -> Replica | ChildRunner | None:
        """Start the node, or return None if that is not up to this process."""
        until = self._env.clock() + START_TIMEOUT_S
        while self._phase is not ProcessPhase.CLIENT and self.files.take_node():
            # In a static group, a closing process may still need the node for its work. A managed one has let it go.
            is_over = self._phase is ProcessPhase.DRAINING or self.files.state.managed
            if self.files.state.drained and is_over and self._phase is not ProcessPhase.SERVING:
                break
            # An ephemeral node starts without data, so it must catch up again.
            self.files.publish(drained=False, ready=self.files.state.ready and not self._config.ephemeral)
            runner = self._new_runner()
            is_last_attempt = self._env.clock() >= until
            try:
                await runner.start()
            except CoordinationError as error:
                if is_last_attempt or not isinstance(error, InUse):
                    self._publish(problem=error)
                    raise
            else:
                return runner
            self.files.release(NODE)
            await asyncio.sleep(RETRY_S)
            self._refresh()
        return None

    def _new_runner(self) -> Replica | ChildRunner:
        if self._config.node_process:
            return ChildRunner(self._env, self._config, self.timeout_s, self._wakeup.wake)
        return Replica(self._env, self._config, self.files, self.timeout_s, self._wakeup.wake)

    async def _supervise(self, runner: Replica | ChildRunner) -> None:
        self.runner = runner
        self._failure = None
        delay = DelayMeter(self._env)
        is_takeover = self._settled.done()
        log = logger.info if is_takeover else logger.debug
        log("shared_node.started node=%s pid=%d", self._config.address, process_id())
        self._settle()
        try:
            while runner.failure is None:
                if self._phase is not ProcessPhase.SERVING:
                    # The sibling that was to take over the node may have begun to close since the last call.
                    runner.begin_drain()
                self._refresh()
                awaits_child = self._config.node_process and not self.files.state.ready
                pause_s = RETRY_S if awaits_child else LOCK_FILE_CHECK_S
                due = self._env.clock() + pause_s
                await self._wakeup.sleep(pause_s)
                if runner.node is not None:
                    delay.observe(runner.node, self._env.clock() - due)
        finally:
            runner.close()
        self._failure = runner.failure
        self._publish(problem=runner.failure)
        await runner.wait_closed()
        self.runner = None

    def _publish(self, **changes: Any) -> None:
        # A node in a child process publishes too.
        self.files.refresh()
        self.files.publish(**changes)

    def _back_off(self) -> float:
        if isinstance(self._failure, DataReplaced):
            # The restore may yet delete the marker in the directory, and the node would then start from an old copy.
            return float("inf")
        pause_s = self._backoff_s
        self._backoff_s = doubled(pause_s, max_s=FAILURE_BACKOFF_MAX_S)
        return pause_s

    def _settle(self) -> None:
        if not self._settled.done():
            self._settled.set_result(None)

    # Closing.

    def begin(self) -> None:
        if self._phase is ProcessPhase.SERVING:
            self._phase = ProcessPhase.CLOSING
            self.files.release(SUCCESSORS)
        if self.runner is not None:
            self.runner.begin_drain()

    def is_needed_at_exit(self) -> bool:
        return self.files.state.managed and self._phase is not ProcessPhase.CLIENT

    def finished(self) -> bool:
        if self._phase is ProcessPhase.CLIENT:
            return True
        self.begin()
        now = self._env.clock()
        if self._phase is ProcessPhase.CLOSING:
            self._phase = ProcessPhase.DRAINING
            self._drain_until = now + self.timeout_s
        if self.runner is not None and self.runner.is_drained():
            return True
        if now >= self._drain_until + (CHILD_SLACK_S if self.runner is not None else 0.0):
            return True
        # The node's process may have left just before this one began to close. Then this one must do the drain.
        return self.runner is None and bool(self._failure or self.files.state.drained or self.files.has_successor())

    def close(self) -> None:
        """Stop the node, if it runs here. Another process takes over after ``wait_closed``."""
        self._running.cancel()
        self.files.release(SUCCESSORS)
        if self.runner is not None:
            was_let_go = self.files.state.managed and self.files.state.drained
            if self.runner.node is not None and not (was_let_go or self.files.has_successor()):
                self.runner.node.warn_if_needed_for_majority()
            self.runner.close()

    async def wait_closed(self) -> None:
        try:
            await asyncio.wait({self._running})
            if self.runner is not None:
                await self.runner.wait_closed()
        finally:
            self._opened.close()


class SharedConnector(TcpConnector):
    """Connects a process's client to its replica's node, wherever that runs, and to the other nodes of its group."""

    def __init__(self, shared: SharedNode, config: NodeConfig) -> None:
        tls = None if config.tls is None else Credentials(config.tls)
        discovery = None if config.discover is None else Discovery(config.discover, tls, config.listen.host)
        endpoints = list(dict.fromkeys([config.address, *config.peers]))
        super().__init__(endpoints, config.secrets, tls=tls, discovery=discovery)
        self._shared = shared
        self._config = config

    def problem(self) -> str:
        problem = self._shared.files.state.problem
        return super().problem() if problem is None else problem.detail

    def overload(self) -> str:
        if self._shared.files.state.observations.delayed_since is None:
            return ""
        return "busy threads of the application delay the Raft node, so pass node_process=True to tenure.join"

    def forming_s(self) -> float:
        return FORMING_S

    def unrestricted(self) -> TcpConnector:
        return TcpConnector([], self._secrets, tls=self._tls)

    async def open(
        self, env: Env, address: str, hello: Hello, server_name: str | None = None
    ) -> tuple[Connection, Welcome]:
        config = self._config
        state = self._shared.files.state
        runner = self._shared.runner
        if not config.accepts(state.cluster_id, state.predecessors):
            raise ConnectionRefusedError(f"not used, because this replica has the cluster id {state.cluster_id.hex()}")
        if address in (config.address, state.address):
            if runner is not None and runner.node is not None:
                return await runner.node.open_client(hello)
            # The advertised address may not be reachable from here, for example because of a port mapping.
            listen = config.listen
            local = Address("::1" if listen.host == "::" else "127.0.0.1", listen.port)
            name = Address.parse(state.address or address).host
            return await super().open(env, str(local if listen.host in ANY_HOSTS else listen), hello, name)
        if config.discover is None and not config.cluster_id:
            return await super().open(env, address, hello)
        # The replica stores the cluster id before it uses the group, so that it never helps to form a second one.
        expected = state.cluster_id or (config.cluster_id if config.discover is None else b"")
        if not expected:
            raise ConnectionRefusedError("not used until this replica has found its Raft group")
        connection, welcome = await super().open(env, address, hello)
        if welcome.cluster_id not in (b"", expected):
            connection.close("another cluster")
            raise ConnectionRefusedError("it belongs to another cluster")
        return connection, welcome


class ReplicaBackend(RaftBackend):
    """The client in a process of a replica."""

    def __init__(
        self, shared: SharedNode, config: NodeConfig, node_id: str | None, timeout_s: float, io: IoThread[RealEnv]
    ) -> None:
        super().__init__(
            SharedConnector(shared, config),
            timeout=timeout_s,
            node_id=node_id,
            io=io,
            at_close=shared.close,
            shutdown=partial(Shutdown, drain=shared),
        )
        self._files = shared.files
        self._forms_until = io.env.clock() + (0.0 if config.discover is None else READY_TIMEOUT_S)
        self.embedded_address = config.address
        self.group.rollout_ready = shared.files.is_rollout_ready

    def default_timeout_s(self) -> float:
        # With ``discover``, ``join`` does not wait for the group to form, so the first requests do.
        forming_s = 0.0 if self._files.state.cluster_id else max(0.0, self._forms_until - self.loop.clock())
        return self.timeout_s + forming_s

    def ready(self, timeout_s: float) -> Call[bool]:
        return self.request(operations.LEADER_READY, min(timeout_s, operations.ELECTION_WAIT_S))


def open_shared(
    config: NodeConfig, node_id: str | None, drain_s: float, call_timeout_s: float, ready_timeout_s: float
) -> RaftBackend:
    """Join this process to its replica, and return its client. See ``tenure.join``."""
    check_drain_timeout(config, drain_s)
    report_blocked_loop()
    io = IoThread("tenure-node", RealEnv)

    async def create_shared_node() -> SharedNode:
        return SharedNode(io, config, node_id, drain_s, call_timeout_s)

    with contextlib.ExitStack() as undo:
        undo.callback(io.stop)
        shared = io.run(IoService(io, create_shared_node, _stop_shared_node).begin())
        undo.callback(shared.client.shutdown.close, 0.0)
        io.run(shared.wait_started(ready_timeout_s))
        undo.pop_all()
    return shared.client


async def _stop_shared_node(shared: SharedNode) -> None:
    shared.close()
    await shared.wait_closed()
