"""``tenure.leader``: the ``leader`` decorator of the web frameworks, for programs that have no framework."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator, AsyncBaseCoordinator, BaseCoordinator
from tenure.core.candidates import Strategy
from tenure.core.limits import RENEWED_LEASE_S
from tenure.electors import context
from tenure.electors.leadership.campaign import Preference
from tenure.electors.leadership.leader import Leader, leader_work
from tenure.electors.options import ElectionOptions
from tenure.electors.runs.background import background
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import this_process
from tenure.runtime.io_thread import threads_stopped


class AsyncLeaderService:
    """The result of ``tenure.aio.leader``. Pass it to ``tenure.aio.serve``, or call ``start`` and ``close``."""

    def __init__(self, coordinator: AnyCoordinator, name: str, leader: Leader) -> None:
        self._coordinator = coordinator.aio
        self._name = name
        self._leader = leader
        self._task: asyncio.Task[None] | None = None
        self.closed = False

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._task is not None

    @property
    def is_leader(self) -> bool:
        """Whether this process is currently a leader, according to the local clock. Thread-safe."""
        return self._leader.lease is not None

    async def start(self) -> None:
        """Start competing in the background. Raises UsageError after an earlier ``start`` or ``close``."""
        if self.started or self.closed:
            raise UsageError(f"the leader {self._name!r} has already been started or closed", "define it again")
        self._task = asyncio.get_running_loop().create_task(self._leader.lead(self._coordinator))

    async def close(self) -> None:
        """Stop the function, and wait for the release unless called from the function. Closing twice is harmless."""
        was_closed, self.closed = self.closed, True
        if self._task is None:
            return
        if not was_closed:
            self._task.cancel()
        if context.current_lease(self._name) is None:
            await asyncio.wait({self._task})


class LeaderService:
    """The result of ``tenure.leader``, with the blocking versions of the methods of ``AsyncLeaderService``."""

    def __init__(self, inner: AsyncLeaderService) -> None:
        self._inner = inner
        self._started_in: object = None

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._inner.started

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called."""
        return self._inner.closed

    @property
    def is_leader(self) -> bool:
        """Whether this process is currently a leader, according to the local clock. Thread-safe."""
        return self._inner.is_leader

    def start(self) -> None:
        """See ``AsyncLeaderService.start``. The service is also closed at interpreter exit."""
        background().wait(self._start())

    async def _start(self) -> None:
        # This finishes before the function can run, which may close the service at once.
        await self._inner.start()
        self._started_in = this_process()
        background().closers[self] = self._inner.close

    def close(self) -> None:
        """See ``AsyncLeaderService.close``. In a forked child it does not affect the parent's leader."""
        if self._started_in is this_process() and not threads_stopped():
            background().wait(self._inner.close())
            background().closers.pop(self, None)
        self._inner.closed = True


def _definition(
    coordinator: AnyCoordinator, name: str, options: ElectionOptions, preference: Preference, is_async: bool
) -> Callable[[Any], AsyncLeaderService]:
    if not isinstance(coordinator, (BaseCoordinator, AsyncBaseCoordinator)):
        raise UsageError(
            f"leader needs a coordinator, got {type(coordinator).__name__}", 'write @tenure.leader(coordinator, "name")'
        )
    arguments.name(name)

    def define(function: Any) -> AsyncLeaderService:
        work = leader_work(name, function, function, is_async)
        return AsyncLeaderService(coordinator, name, Leader(name, work, options, preference))

    return define


def leader(
    coordinator: AnyCoordinator,
    name: str,
    *,
    lease_time: arguments.Seconds = RENEWED_LEASE_S,
    max_leaders: int = 1,
    strategy: Strategy | None = None,
    rank: int = 0,
    weight: float = 1.0,
    metadata: Mapping[str, Any] | None = None,
    preempt_after: arguments.Seconds | None = None,
) -> Callable[[Callable[[threading.Event], object]], LeaderService]:
    """Define a long-running function that runs in the process that leads ``name``. Pass the result to ``serve``.

    The function runs in a thread, and must return soon after the ``threading.Event`` that it receives is set. If it
    returns earlier, the process remains the leader. If it raises, the process steps down and competes again after a
    backoff of up to 30 seconds. Unlike with ``LeaderLatch.run``, a failing function therefore never ends the process,
    whose Raft node the other replicas may need.

    Args:
        lease_time: seconds until another process takes over if the leader's machine dies.
        max_leaders: how many processes run the function at the same time.
        strategy, rank, weight, metadata, preempt_after: prefer certain processes, as for ``LeaderLatch``.

    Raises:
        UsageError: an argument is invalid, or the function has the wrong parameters.
    """
    options = ElectionOptions(lease_time=lease_time, max_leaders=max_leaders)
    define = _definition(coordinator, name, options, Preference(strategy, rank, weight, metadata, preempt_after), False)
    return lambda function: LeaderService(define(function))


def leader_async(
    coordinator: AnyCoordinator,
    name: str,
    *,
    lease_time: arguments.Seconds = RENEWED_LEASE_S,
    max_leaders: int = 1,
    strategy: Strategy | None = None,
    rank: int = 0,
    weight: float = 1.0,
    metadata: Mapping[str, Any] | None = None,
    preempt_after: arguments.Seconds | None = None,
) -> Callable[[Callable[[], Awaitable[object]]], AsyncLeaderService]:
    """The asyncio version of ``tenure.leader``. The function takes no arguments, and is stopped by cancellation."""
    options = ElectionOptions(lease_time=lease_time, max_leaders=max_leaders)
    return _definition(coordinator, name, options, Preference(strategy, rank, weight, metadata, preempt_after), True)
