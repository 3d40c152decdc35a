"""A coordinator whose time stands still, and whose leases are lost on command. Its node and client are the real ones."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final
from weakref import WeakSet

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.lease_requests import AbandonRequest
from tenure.cluster.embedded import LocalConnector, LocalNode
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.core import arguments
from tenure.core.coordinator import Coordinator
from tenure.core.errors import LossReason, UsageError
from tenure.core.runtime.io_thread import IoThread
from tenure.core.runtime.shutdown import Shutdown
from tenure.testing._manual_clock import ManualClock, ManualEnv

# More than a request needs to the lease table and back.
TURNS: Final = 50


class _Shutdown(Shutdown):
    """Closes without a test that moves the clock."""

    def begin(self, limit_s: float, done: Callable[[], object], *, tell: bool = True) -> bool:
        env = self._io.env if self._io is not None else None
        if isinstance(env, ManualEnv) and self.alive():
            self._loop.post(env.thaw)
        return super().begin(limit_s, done, tell=tell)


class _Door(LocalConnector):
    """A connector that can be closed and opened."""

    def __init__(self, node: LocalNode) -> None:
        super().__init__(node)
        self._connections: WeakSet[Connection] = WeakSet()
        self._passable = asyncio.Event()
        self._passable.set()
        # The number of outages at once.
        self._shut = 0

    async def open(self, env: Env, address: str, hello: Hello) -> tuple[Connection, Welcome]:
        # Hang instead of refusing: after a refusal the client would pause, and the clock may stand still.
        await self._passable.wait()
        connection, welcome = await super().open(env, address, hello)
        self._connections.add(connection)
        return connection, welcome

    async def shut(self) -> None:
        self._shut += 1
        self._passable.clear()
        for connection in list(self._connections):
            connection.close("the test asked for an outage")

    async def unshut(self) -> None:
        self._shut -= 1
        if not self._shut:
            self._passable.set()


class FakeCoordinator(Coordinator):
    """``tenure.local()`` under your test's control: the same semantics, without a network, and time stands still.

    Calls that wait for a name or a reply wait until the test moves ``clock``, from another thread or task.

    Args:
        clock: tells the time; None for a new ``ManualClock``.
        real_time: let time pass by itself instead. Not together with ``clock``.
        node_id: the text that people see as the holder; None for ``hostname:pid``.
        timeout: seconds of its clock, 0.001 to 1 day: how long to wait for a reply.

    Raises:
        UsageError: a bad argument.

    >>> with FakeCoordinator() as coordinator:
    ...     lease = coordinator.acquire("nightly-report")
    ...     coordinator.lose("nightly-report"), lease.lost.is_set()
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
            raise UsageError(f"clock is {type(clock).__name__}", "give a tenure.testing.ManualClock, or leave it out")
        if arguments.flag(real_time, "real_time") and clock is not None:
            raise UsageError("clock and real_time exclude each other", "leave one of them out")
        self.clock = clock if clock is not None else ManualClock()

        def make_env(loop: asyncio.AbstractEventLoop) -> RealEnv:
            return RealEnv(loop) if real_time else ManualEnv(loop, self.clock)

        self._io = io = IoThread("tenure-fake", make_env)
        try:
            if isinstance(io.env, ManualEnv):
                io.env.io = io
            node, self._door = io.run(_start(io.env))
            client = RaftBackend(
                self._door,
                store="local",
                timeout=timeout,
                node_id=node_id,
                io=io,
                at_close=node.close,
                role="admin",
                shutdown=_Shutdown,
            )
            # Its connection never falls silent, and moving the clock by a day would otherwise fire 300,000 timers.
            client.dispatcher.pings_when_idle = real_time
            super().__init__(client)
            self._raft = client
        except BaseException:
            io.stop()
            raise

    def lose(self, name: str, slot: int | None = None) -> int:
        """End leases as if their time had passed. The holder learns of it first, then the name is free.

        The reason is ``expired`` for the holder, and ``abandoned`` for a watch.

        Args:
            name: the stored name.
            slot: one slot; None for all.

        Returns:
            The number of lost leases. ``lost`` of each is set.

        Raises:
            UsageError: a bad name or slot, the coordinator is closed, or called on its I/O thread, such as in a callback of
                ``lost.on_set``.
        """
        self._check("lose")
        count = self._io.run(self._lose(arguments.name(name), arguments.slot(slot)))
        self._come_to_rest()
        return count

    async def _lose(self, name: bytes, slot: int | None) -> int:
        # Give up exactly these acquisitions: a waiting caller may be granted the name meanwhile.
        dispatcher, held = self._raft.dispatcher, self._raft.held
        taken = [lease for lease in held.leases.values() if lease.name == name and slot in (None, lease.slot)]
        for lease in taken:
            session = lease.session
            held.lose(lease, LossReason.EXPIRED)
            giving_up = AbandonRequest(dispatcher, lease.acq_id, [lease.name], lease.lease_ms, session)
            dispatcher.submit_background(giving_up, dispatcher.expiry(lease.lease_ms))
        return len(taken)

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Make all nodes unreachable during a ``with`` block. Calls raise ``Unavailable`` after their timeout, and leases are not
        renewed.

        Several blocks at once are one outage, which ends with the last of them. Raises UsageError as ``lose`` does.
        """
        self._check("outage")
        self._io.run(self._door.shut())
        try:
            yield
        finally:
            if self._raft.alive():
                self._io.run(self._door.unshut())
                self._come_to_rest()

    def _check(self, about: str) -> None:
        self._raft.check_blocking()
        self._raft.check_open(about)

    def _come_to_rest(self) -> None:
        """Wait until the client has handled everything that the node has sent."""
        env = self._io.env
        if isinstance(env, ManualEnv):
            env.settle()
        else:
            self._io.run(_turns())


async def _turns() -> None:
    for _ in range(TURNS):
        await asyncio.sleep(0)


async def _start(env: Env) -> tuple[LocalNode, _Door]:
    node = LocalNode(env)
    return node, _Door(node)
