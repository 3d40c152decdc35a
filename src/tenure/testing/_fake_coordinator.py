"""A test coordinator with a manual clock and simulated failures, built on the real client and an in-memory node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from weakref import WeakSet

from tenure._coordinator import Coordinator
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.lease_requests import AbandonRequest
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.local import LocalConnector, LocalNode
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.core import arguments
from tenure.core.backend import Grants
from tenure.core.pause import TimedPause
from tenure.core.shutdown import Shutdown
from tenure.runtime.call_loop import Call
from tenure.runtime.errors import LossReason, UsageError
from tenure.runtime.io_thread import IoThread
from tenure.runtime.waiters import Waiter
from tenure.testing._manual_clock import ManualClock, ManualEnv
from tenure.testing._renewals import DirectRenewals

# The number of event loop iterations that is enough for a request to reach the in-memory node and be answered.
ITERATIONS: Final = 50


class _Shutdown(Shutdown):
    """Switches to real time when closing, so that shutdown does not depend on the test advancing the clock."""

    def begin(self, limit_s: float, done: Callable[[], object], *, notify_holders: bool = True) -> bool:
        env = self._io.env if self._io is not None else None
        if isinstance(env, ManualEnv) and self.alive():
            self._loop.post(env.thaw)
        return super().begin(limit_s, done, notify_holders=notify_holders)


class _BlockableConnector(LocalConnector):
    """A connector that can block connections, to simulate an outage."""

    def __init__(self, node: LocalNode) -> None:
        super().__init__(node)
        self._connections: WeakSet[Connection] = WeakSet()
        # A user's test may have patched the name ``asyncio.Event``.
        self._reachable = asyncio.locks.Event()
        self._reachable.set()
        # The number of overlapping ``outage`` blocks.
        self._outages = 0

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        # Block instead of refusing the connection, because the client's backoff would never end while the clock is
        # stopped.
        await self._reachable.wait()
        connection, welcome = await super().open(env, address, hello)
        self._connections.add(connection)
        return connection, welcome

    def problem(self) -> str:
        return "simulated outage" if self._outages else ""

    async def block(self) -> None:
        self._outages += 1
        self._reachable.clear()
        for connection in list(self._connections):
            connection.close("simulated outage")

    async def unblock(self) -> None:
        self._outages -= 1
        if not self._outages:
            self._reachable.set()


class _FakeDispatcher(Dispatcher):
    """On a manual clock, tells the clock who waits for a request, and does not check the in-memory connection."""

    def start(self, call: Call[Any], waiter: Waiter | None) -> None:
        super().start(call, waiter)
        if isinstance(self._env, ManualEnv) and waiter is not None:
            if isinstance(call, TimedPause):
                self._env.handoffs.pauses(call.until - self.clock())
            self._env.handoffs.waits(lambda: call.waiter is waiter)

    def needs_link(self) -> bool:
        connection = self.link.connection
        if isinstance(self._env, ManualEnv) and self.link.leading and connection is not None:
            # The node cannot fall silent, and this process cannot be paused. A day would otherwise take 300,000 checks.
            # But the node expects pings from a client in a wait queue.
            return connection.has_queued_acquire
        return super().needs_link()


class _FakeBackend(RaftBackend):
    dispatcher_class = _FakeDispatcher
    _ignores_min_lease_time = False

    def acquire(self, spec: arguments.AcquireSpec, timeout_s: float) -> Call[Grants]:
        if self._ignores_min_lease_time:
            spec = spec._replace(min_ms=0)
        return super().acquire(spec, timeout_s)

    @contextlib.contextmanager
    def without_min_lease_time(self) -> Iterator[None]:
        """Free released leases at once. A rate limit would otherwise wait for ever while the clock is stopped."""
        before = self._ignores_min_lease_time
        self._ignores_min_lease_time = True
        try:
            yield
        finally:
            self._ignores_min_lease_time = before


class FakeCoordinator(Coordinator):
    """An in-process coordinator like ``tenure.local()``, whose clock and failures are controlled by your test.

    Time does not pass on its own, so a call that is waiting for a lease or a response only times out when the test
    advances ``clock`` from another thread or task.

    Args:
        clock: the clock to use. Defaults to a new ``ManualClock``.
        real_time: use the real clock instead. Cannot be combined with ``clock``.
        node_id: the holder's display name. Defaults to ``hostname:pid``.
        timeout: how long to wait for a response, in seconds on the coordinator's clock (0.001 to 1 day).

    Raises:
        UsageError: an argument is invalid.

    >>> with FakeCoordinator() as coordinator:
    ...     lease = coordinator.acquire("reindex")
    ...     coordinator.lose("reindex"), lease.lost.is_set()
    (1, True)
    """

    def __init__(
        self,
        clock: ManualClock | None = None,
        *,
        real_time: bool = False,
        node_id: str | None = None,
        timeout: arguments.Seconds = 5.0,
    ) -> None:
        if clock is not None and not isinstance(clock, ManualClock):
            raise UsageError(
                f"clock must be a ManualClock, got {type(clock).__name__}",
                "pass a tenure.testing.ManualClock, or omit it",
            )
        if arguments.flag(real_time, "real_time") and clock is not None:
            raise UsageError("clock and real_time cannot be used together", "pass only one of them")
        self.clock = clock if clock is not None else ManualClock()

        def make_env(loop: asyncio.AbstractEventLoop) -> RealEnv:
            return RealEnv(loop) if real_time else ManualEnv(loop, self.clock)

        self._io = io = IoThread("tenure-fake", make_env)
        try:
            if isinstance(io.env, ManualEnv):
                io.env.attach(io)
            node, self._connector = io.run(_start(io.env))
            client = _FakeBackend(
                self._connector,
                store="local",
                timeout=timeout,
                node_id=node_id,
                io=io,
                at_close=node.close,
                role="admin",
                shutdown=_Shutdown,
            )
            if isinstance(io.env, ManualEnv):
                client.call_tracker = io.env.handoffs
                io.env.renewals = DirectRenewals(client, node)
            super().__init__(client)
            self._raft = client
        except BaseException:
            io.stop()
            raise

    def lose(self, name: str, slot: int | None = None) -> int:
        """Make the leases on ``name`` expire immediately. Each holder is notified before the name becomes free.

        The holder sees the reason ``expired``, and a watch sees ``abandoned``.

        Args:
            name: the lease name, including any tenant prefix.
            slot: the slot to expire. By default all slots expire.

        Returns:
            The number of leases that were lost.

        Raises:
            UsageError: the name or slot is invalid, the coordinator is closed, or the method was called on its I/O
                thread, for example from a ``lost.on_set`` callback.
        """
        self._check("lose")
        count = self._io.run(self._lose(arguments.name(name), arguments.slot(slot)))
        self._wait_until_idle()
        return count

    async def _lose(self, name: bytes, slot: int | None) -> int:
        # Abandon these specific leases rather than the name, because a waiting client may acquire the name in the
        # meantime.
        dispatcher = self._raft.dispatcher
        held = self._raft.held
        taken = [lease for lease in held.leases.values() if lease.name == name and slot in (None, lease.slot)]
        for lease in taken:
            session = lease.session
            held.lose(lease, LossReason.EXPIRED)
            abandon = AbandonRequest(dispatcher, lease.acq_id, [lease.name], lease.lease_ms, session)
            dispatcher.submit_background(abandon, dispatcher.expiry(lease.lease_ms))
        return len(taken)

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Make the backend unreachable during a ``with`` block.

        Calls raise ``Unavailable`` after their timeout, and leases are not renewed. If blocks overlap, the outage lasts
        until the last one exits.

        Raises:
            UsageError: the coordinator is closed, or the method was called on its I/O thread.
        """
        self._check("outage")
        self._io.run(self._connector.block())
        try:
            yield
        finally:
            if self._raft.shutdown.alive():
                self._io.run(self._connector.unblock())
                self._wait_until_idle()

    def _check(self, about: str) -> None:
        self._raft.loop.check_blocking()
        self._raft.loop.check_open(about)

    def _wait_until_idle(self) -> None:
        """Wait until the client has handled everything that the node has sent."""
        env = self._io.env
        if isinstance(env, ManualEnv):
            env.settle()
        else:
            self._io.run(_let_loop_run())


async def _let_loop_run() -> None:
    for _ in range(ITERATIONS):
        # A user's test may have patched the name ``asyncio.sleep``.
        await asyncio.tasks.sleep(0)


async def _start(env: Env) -> tuple[LocalNode, _BlockableConnector]:
    node = LocalNode(env)
    return node, _BlockableConnector(node)
