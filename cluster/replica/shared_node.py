"""Implements ``join``, which shares one node among all processes that use the same data directory.

The process that gets the lock runs the node, and the others are its clients. When that process exits, the system
releases the lock and another process starts the node with the same directory. To the Raft group, this looks like a
restart of one node. ``replica_files`` describes the locks.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.config import ANY_HOSTS, NodeConfig
from tenure.cluster.net.discovery import Discovery
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.cluster.platform.wakeup import Wakeup
from tenure.cluster.replica.delay import DelayMeter
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.node_process import ChildRunner
from tenure.cluster.replica.replica import Replica
from tenure.cluster.replica.replica_files import NODE, SUCCESSORS, ReplicaFiles
from tenure.core.errors import CoordinationError, Unavailable
from tenure.core.runtime import logs
from tenure.core.runtime.address import Address
from tenure.core.runtime.env import process_id
from tenure.core.runtime.io_thread import IoService, IoThread
from tenure.core.runtime.processes import can_monitor
from tenure.core.runtime.waiters import report_blocked_loop

logger = logs.Logger(__name__)

LOCK_RETRY_S: Final = 0.1
# How often the node's process checks that the lock files still exist.
LOCK_FILE_CHECK_S: Final = 0.5
# How long to keep trying to start the node after getting the lock. The data directory may still be in use by an exiting
# process, or by a node whose lock file was deleted.
START_TIMEOUT_S: Final = 2.0
RETRY_S: Final = 0.05
READY_POLL_S: Final = 0.01
# How much longer than its own timeout a child process may take to report the end of its drain.
CHILD_SLACK_S: Final = 0.5
FAILURE_BACKOFF_S: Final = 2.0
FAILURE_BACKOFF_MAX_S: Final = 30.0


class SharedNode:
    """Runs the replica's node while this process holds the lock. Use it on the I/O thread's event loop.

    It implements ``shutdown.Drain``.

    Attributes:
        runner: runs the node, while this process holds the lock.
    """

    def __init__(self, env: Env, config: NodeConfig, drain_s: float) -> None:
        self._env = env
        self._config = config
        self.timeout_s = drain_s
        self.files = ReplicaFiles(config, env.wall())
        self.runner: Replica | ChildRunner | None = None
        self._client: RaftBackend | None = None
        self._failure: CoordinationError | None = None
        self._blocked_since: float | None = None
        self._backoff_s = FAILURE_BACKOFF_S
        self._finished_at: float | None = None
        self._wakeup = Wakeup(env)
        self._settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._running = env.spawn(self._run(), "tenure-shared-node")

    async def settle(self) -> None:
        """Wait until this process or another one runs the node. Raises the error if starting it here fails."""
        await asyncio.shield(self._settled)

    async def serve(self, client: RaftBackend, ready_timeout_s: float) -> None:
        """Attach the process's client, and wait until the replica is ready unless the timeout is 0.

        Raises:
            Unavailable, AuthenticationError, ProtocolError: the replica was not ready in time.
            CoordinationError: the node runs in this process and had to stop.
        """
        self._client = client
        if self.runner is not None and self.runner.node is not None:
            self._node_started(self.runner.node)
        until = self._env.clock() + ready_timeout_s
        while ready_timeout_s and not self.files.state.ready:
            if self._failure is not None:
                raise self._failure
            if self._env.clock() >= until:
                problem = self.files.state.problem or Unavailable("its node has not started", "see the log")
                text = f"node {self.files.state.address or self._config.address} was not ready within"
                raise type(problem)(f"{text} {ready_timeout_s:g} s: {problem.detail}", problem.hint)
            await asyncio.sleep(READY_POLL_S)
        self._refresh()

    def _node_started(self, node: Node) -> None:
        """Let other processes on this machine report the node's crash."""
        if self._client is not None:
            self._client.witness.register(node.net.boot_key)

    def _refresh(self) -> None:
        self.files.restore()
        self.files.refresh()
        client, cluster_id = self._client, self.files.state.cluster_id
        if client is not None and cluster_id and not client.dispatcher.link.cluster_id and can_monitor():
            # The client may never connect, and so never learn the id by itself.
            client.witness.linked(cluster_id)

    # Running the node.

    async def _run(self) -> None:
        """Keep trying to get the lock, and run the node while this process holds it."""
        while True:
            try:
                pause_s = await self._try_to_run_node()
            except Exception as error:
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
        if not self.files.take_node():
            self._blocked_since = self._failure = None
            self._settle()
            return LOCK_RETRY_S
        if self.files.state.drained and self._finished_at is not None:
            return LOCK_RETRY_S
        # An ephemeral node starts without data, so it must catch up again.
        self.files.publish(drained=False, ready=self.files.state.ready and not self._config.ephemeral)
        runner = self._new_runner()
        try:
            await runner.start()
        except CoordinationError as error:
            now = self._env.clock()
            self._blocked_since = self._blocked_since or now
            if "in use" in error.detail and now - self._blocked_since < START_TIMEOUT_S:
                return RETRY_S
            self._blocked_since = None
            self._publish(problem=error)
            raise
        self._blocked_since, started = None, self._env.clock()
        await self._supervise(runner)
        # The node failed, so back off to let another process take over. Reset the backoff if it ran for a long time.
        if self._env.clock() - started > FAILURE_BACKOFF_MAX_S:
            self._backoff_s = FAILURE_BACKOFF_S
        return self._back_off()

    def _new_runner(self) -> Replica | ChildRunner:
        if self._config.node_process:
            return ChildRunner(self._env, self._config, self.timeout_s, self._wakeup.wake)
        return Replica(self._env, self._config, self.files, self.timeout_s, self._wakeup.wake, self._node_started)

    async def _supervise(self, runner: Replica | ChildRunner) -> None:
        self.runner, self._failure, delay = runner, None, DelayMeter(self._env)
        logger.info("shared_node.started node=%s pid=%d", self._config.address, process_id())
        self._settle()
        if self.files.is_closing:
            runner.begin_drain()
        try:
            while runner.failure is None:
                self._refresh()
                pause_s = LOCK_FILE_CHECK_S if self.files.state.ready else RETRY_S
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
        pause_s, self._backoff_s = self._backoff_s, min(2 * self._backoff_s, FAILURE_BACKOFF_MAX_S)
        return pause_s

    def _settle(self) -> None:
        if not self._settled.done():
            self._settled.set_result(None)

    # Closing.

    def begin(self) -> None:
        self.files.release(SUCCESSORS)
        if self.runner is not None:
            self.runner.begin_drain()

    def is_needed_at_exit(self) -> bool:
        return self._config.discover is not None

    def finished(self) -> bool:
        self.begin()
        now = self._env.clock()
        self._finished_at = now if self._finished_at is None else self._finished_at
        if self.runner is not None and self.runner.is_drained():
            self._publish(drained=not self.files.has_successor())
            return True
        if now - self._finished_at >= self.timeout_s + (CHILD_SLACK_S if self.runner is not None else 0.0):
            return True
        # The node's process may have left just before this one began to close. Then this one must do the drain.
        return self.runner is None and bool(self._failure or self.files.state.drained or self.files.has_successor())

    def close(self) -> None:
        """Stop the node, if it runs here. Another process takes over after ``wait_closed``."""
        self._running.cancel()
        self.files.release(SUCCESSORS)
        if self.runner is not None:
            if self.runner.node is not None and not self.files.has_successor():
                self.runner.node.warn_if_needed_for_majority()
            self.runner.close()

    async def wait_closed(self) -> None:
        try:
            await asyncio.wait({self._running})
            if self.runner is not None:
                await self.runner.wait_closed()
        finally:
            self.files.close()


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

    async def open(
        self, env: Env, address: str, hello: Hello, server_name: str | None = None
    ) -> tuple[Connection, Welcome]:
        config, state, runner = self._config, self._shared.files.state, self._shared.runner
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


def open_shared(config: NodeConfig, node_id: str | None, drain_s: float, ready_timeout_s: float) -> RaftBackend:
    """Join this process to its replica, and return its client. See ``tenure.join``."""
    report_blocked_loop()
    io = IoThread("tenure-node", RealEnv)

    async def create_shared_node() -> SharedNode:
        return SharedNode(io.env, config, drain_s)

    try:
        shared = io.run(IoService(io, create_shared_node, _stop_shared_node).begin())
        io.run(shared.settle())
        client = RaftBackend(SharedConnector(shared, config), node_id=node_id, io=io, at_close=shared.close)
        client.shutdown.drain = shared
        client.is_settled = lambda: shared.files.state.ready
        client.enable_death_detection()
        with contextlib.ExitStack() as undo:
            undo.callback(client.close, 0.0)
            io.run(shared.serve(client, ready_timeout_s))
            undo.pop_all()
        return client
    except BaseException:
        io.stop()
        raise


async def _stop_shared_node(shared: SharedNode) -> None:
    shared.close()
    await shared.wait_closed()
