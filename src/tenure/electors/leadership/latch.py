"""The leader latches, which keep leadership for as long as possible rather than for a single action.

Each describes its callbacks as a ``Role``, and starts a ``Leadership`` with it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Generic, TypeVar, cast

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.api.lease import AsyncLease, Lease
from tenure.core.limits import RENEWED_LEASE_S
from tenure.electors.candidates.values import Strategy
from tenure.electors.leadership.campaign import Preference
from tenure.electors.leadership.loop import AsyncCallback, Leadership, Role
from tenure.electors.leadership.service import AsyncService, BlockingService, ServiceOwner, on_thread
from tenure.electors.options import ElectionOptions, NodeId
from tenure.electors.runs.base import BlockingState, ElectorBase
from tenure.electors.runs.tasks import AsyncState
from tenure.observe.listeners import ElectionListener
from tenure.runtime.errors import UsageError

L = TypeVar("L", Lease, AsyncLease)
Self = TypeVar("Self", bound="_Latch[Any]")


class _Latch(ElectorBase, ServiceOwner[Leadership], Generic[L]):
    """What both latches share. ``L`` is the kind of lease that the callbacks receive."""

    _noun = "latch"

    def __init__(
        self,
        coordinator: AnyCoordinator,
        name: str,
        *,
        lease_time: arguments.Seconds = RENEWED_LEASE_S,
        max_leaders: int = 1,
        node_id: NodeId | None = None,
        min_lease_time: arguments.Seconds = 0.0,
        worker_version: str | None = None,
        free_early: bool = True,
        strategy: Strategy | None = None,
        rank: int = 0,
        weight: float = 1.0,
        metadata: Mapping[str, Any] | None = None,
        preempt_after: arguments.Seconds | None = None,
        on_elected: Callable[[L], object] | None = None,
        on_lost: Callable[[L], object] | None = None,
        listeners: Iterable[ElectionListener] = (),
    ) -> None:
        if isinstance(cast(object, name), ElectionOptions):
            raise UsageError(
                "a latch takes a lease name and keywords, got ElectionOptions",
                'write LeaderLatch(coordinator, "name", lease_time=10)',
            )
        arguments.name(name)
        options = ElectionOptions(
            lease_time=lease_time,
            max_leaders=max_leaders,
            node_id=node_id,
            min_lease_time=min_lease_time,
            worker_version=worker_version,
            free_early=free_early,
            auto_extend=True,
        )
        super().__init__(coordinator, options, listeners=listeners)
        self._name = name
        self._role = Role(
            "latch",
            self.options,
            Preference(strategy, rank, weight, metadata, preempt_after),
            self._listeners,
            on_elected=None if on_elected is None else self._callback(on_elected, "on_elected"),
            on_lost=None if on_lost is None else self._callback(on_lost, "on_lost"),
        )

    def _callback(self, callback: Callable[[Any], object], field: str) -> AsyncCallback:
        if not callable(callback):
            raise UsageError(
                f"{field} must be callable, got {type(callback).__name__}", "pass a function that takes the lease"
            )
        return callback

    def for_tenant(self: Self, tenant_id: str) -> Self:
        """Return a latch for one tenant, as ``LeaderElector.for_tenant`` does. Raises UsageError after ``start``."""
        self._check_new()
        return super().for_tenant(tenant_id)

    @property
    def is_leader(self) -> bool:
        """Whether the latch is currently the leader, according to the local clock. Thread-safe."""
        return self._lease is not None

    @property
    def _lease(self) -> AsyncLease | None:
        return None if self._service is None else self._service.lease

    def _create(self) -> Leadership:
        return Leadership(self._aio, self._full_name(self._name), self._role)


class LeaderLatch(_Latch[Lease], BlockingState, BlockingService[Leadership]):
    """Holds leadership for as long as possible, and competes for it again after losing it.

    A latch serves one lease name, and always renews its lease automatically. Callbacks run one at a time on a
    background thread, and can get the latch's lease from ``current_lease``. Use the latch as a context manager,
    call ``start`` and ``close``, or pass it to ``tenure.serve``. It is also closed at interpreter exit.

    Args:
        coordinator: a blocking or asyncio coordinator, for example from ``tenure.connect``.
        name: the lease name.
        lease_time: seconds until another process takes over if the leader's machine dies.
        max_leaders, node_id, min_lease_time, worker_version, free_early: as for ``ElectionOptions``.
        strategy: gives a free slot to the best waiting latch, instead of the first. See ``tenure.strategic``. Use the
            same strategy for all latches of a name, and different node ids for those in one process. A ``node_id``
            function's first result is then kept.
        rank, weight, metadata: describe this latch to the strategy. They are an integer (lower is better), a finite
            number of at least 0, and a JSON-serializable mapping.
        preempt_after: step down when a strictly better candidate has been waiting for this many seconds (0 to 7 days).
            ``is_leader`` becomes false, and the lease is released once both callbacks have returned. In a
            group, only the worst leader steps down. It does not give way to a replica that stands aside after a
            failure. By default, a leader never gives way.
        on_elected: called with the lease when the latch becomes leader. It should return soon, because ``on_lost`` and
            ``close`` wait for it, so use ``tenure.leader`` for a loop. If it raises, the latch calls ``on_lost`` and
            hands over.
        on_lost: called with the same lease when leadership ends. After ``close``, a step-down or a revocation, the
            lease is not released until this callback returns.
        listeners: as for ``LeaderElector``. Each period of leadership is reported as one run.

    Raises:
        UsageError: an argument is invalid, a strategy option was passed without a strategy, or ``preempt_after`` was
            passed with a random strategy.

    >>> import tenure
    >>> with tenure.local() as coordinator, tenure.LeaderLatch(coordinator, "scheduler") as latch:
    ...     latch.wait(5)
    True
    """

    def _callback(self, callback: Callable[[Any], object], field: str) -> AsyncCallback:
        super()._callback(callback, field)
        if inspect.iscoroutinefunction(callback):
            raise UsageError(
                f"{field} is a coroutine function, but LeaderLatch calls it on a thread",
                "write it as def, or use tenure.aio.LeaderLatch",
            )
        return lambda lease: on_thread(partial(callback, lease._for_threads()), lease)

    @property
    def lease(self) -> Lease | None:
        """The current lease, or None if the latch is not the leader or is stepping down or being closed."""
        return None if (lease := self._lease) is None else lease._for_threads()

    def wait(self, timeout: arguments.Seconds | None = None) -> bool:
        """Block until the latch is the leader.

        Args:
            timeout: seconds, 0 to 1 day. By default there is no limit.

        Returns:
            True if the latch is the leader, or False if the timeout expired or the latch or its coordinator is closed.

        Raises:
            UsageError: the latch was not started, ``timeout`` is invalid, or this is a forked child.
        """
        if self._service is None:
            raise UsageError("this latch was not started", "call start() first")
        return self._wait(self._service.wait(timeout))


class AsyncLeaderLatch(_Latch[AsyncLease], AsyncState, AsyncService[Leadership]):
    """Holds leadership for as long as possible, and competes for it again after losing it.

    A latch serves one lease name on one event loop. The arguments are those of ``LeaderLatch``, except that the
    callbacks may also be coroutine functions. Callbacks run one at a time, each in its own task, and can get the
    latch's lease from ``current_lease``.

    >>> import asyncio, tenure
    >>> async def main() -> bool:
    ...     async with tenure.aio.local() as coordinator, tenure.aio.LeaderLatch(coordinator, "scheduler") as latch:
    ...         return await latch.wait(5)
    >>> asyncio.run(main())
    True
    """

    @property
    def lease(self) -> AsyncLease | None:
        """The current lease, or None if the latch is not the leader or is stepping down or being closed."""
        return self._lease

    async def wait(self, timeout: arguments.Seconds | None = None) -> bool:
        """Wait until the latch is the leader. See ``LeaderLatch.wait``."""
        if not self.started and not self.closed:
            raise UsageError("this latch was not started", "call start() first")
        return self._service is not None and await self._service.wait(timeout)

    async def ended(self) -> None:
        """Wait until the latch has stopped competing for leadership."""
        if self._service is not None:
            await self._service.ended()
