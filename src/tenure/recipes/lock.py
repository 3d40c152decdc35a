"""A mutex across processes."""

from __future__ import annotations

import asyncio
import threading
import weakref
from typing import Any

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.arguments import Seconds
from tenure.electors.context import AnyLease, current_lease
from tenure.recipes.limit import WAIT_S, AsyncLimit, Limit
from tenure.runtime.errors import NotLeaderError


class _Ownership:
    """One acquisition of a lock, which lasts until the last of its nested blocks has ended."""

    def __init__(self, leading: Any) -> None:
        self.leading = leading
        self.lease: AnyLease | None = None
        self.blocks: weakref.WeakSet[_Block] = weakref.WeakSet()


# Only blocks keep an ownership alive, so a lease is still released if an interrupt has skipped ``__exit__``.
_owned: weakref.WeakValueDictionary[object, _Ownership] = weakref.WeakValueDictionary()


def _task_or_thread() -> object:
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


class _Block:
    """One ``with`` block. It enters ``leading``, unless the caller already owns the lock."""

    def __init__(self, leading: Any, coordinator: AnyCoordinator, name: str, reentrant: bool) -> None:
        self._caller = (type(leading), coordinator._backend, _task_or_thread())
        # Neither half is enough: a child task inherits the current lease, and a pool's thread serves many callers.
        outer = _owned.get((self._caller, current_lease(name)))
        if outer is None or not outer.blocks:
            outer = _Ownership(leading)
        elif not reentrant:
            raise NotLeaderError(f"this code already holds the lock {name!r}", "pass reentrant=True to nest the lock")
        self._ownership = outer

    def _entered(self, lease: AnyLease) -> AnyLease:
        self._ownership.lease = lease
        self._ownership.blocks.add(self)
        _owned[self._caller, lease] = self._ownership
        return lease

    def _outer_lease(self) -> AnyLease | None:
        """Raises LeaseLostError if another block holds the lock and has lost it."""
        if (lease := self._ownership.lease) is not None:
            lease.check()
        return lease

    def _leave(self) -> bool:
        """Return whether this was the last block."""
        self._ownership.blocks.discard(self)
        return not self._ownership.blocks

    def __enter__(self) -> AnyLease:
        return self._entered(self._outer_lease() or self._ownership.leading.__enter__())

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._leave():
            self._ownership.leading.__exit__(kind, error, trace)
        elif error is None:
            self._outer_lease()

    async def __aenter__(self) -> AnyLease:
        return self._entered(self._outer_lease() or await self._ownership.leading.__aenter__())

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._leave():
            await self._ownership.leading.__aexit__(kind, error, trace)
        elif error is None:
            self._outer_lease()

    def _abort(self) -> None:
        if self._leave():
            self._ownership.leading._abort()


class Lock(Limit):
    """A lock across all processes. Use it as ``with lock as lease:`` or ``@lock``, from any thread.

    Its 10-second lease is renewed until the block ends, and expires if the process dies. Unlike the slot of a
    ``Limit``, it is not taken away from a job that has timed out or been cancelled.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``.
        name: what is locked, such as ``order/17``.
        wait_time: how long to wait for the lock, in seconds or as a ``timedelta``. With 0, try once.
        reentrant: let the thread or task that holds a ``Lock`` of this name enter again, like ``threading.RLock``.
            Nested blocks share one lease. Threads and tasks that the holder starts have to wait like any other.

    Raises:
        NotLeaderError: on entry, if the lock did not become free in time, or if the caller already holds it and it is
            not reentrant. The block did not run.
        Unavailable, Indeterminate: on entry, if the backend did not respond. The block did not run.
        LeaseLostError: on exit, if the lease was lost while the block ran.

    >>> import tenure
    >>> with tenure.local() as coordinator, tenure.Lock(coordinator, "order/17") as lease:
    ...     print(lease.name)
    order/17
    """

    _is_lock = True

    def __init__(
        self, coordinator: AnyCoordinator, name: str, *, wait_time: Seconds = WAIT_S, reentrant: bool = False
    ) -> None:
        super().__init__(coordinator, name, 1, wait_time=wait_time)
        self._coordinator = coordinator
        self._reentrant = arguments.flag(reentrant, "reentrant")

    def _leading(self) -> Any:
        return _Block(super()._leading(), self._coordinator, self._name, self._reentrant)


class AsyncLock(AsyncLimit):
    """The asyncio version of ``Lock``. Use it as ``async with lock:``, or as ``@lock`` on a coroutine function.

    If the lease is lost, the block is cancelled and raises ``LeaseLostError``. In a job, it may finish first.
    """

    _is_lock = True

    def __init__(
        self, coordinator: AnyCoordinator, name: str, *, wait_time: Seconds = WAIT_S, reentrant: bool = False
    ) -> None:
        super().__init__(coordinator, name, 1, wait_time=wait_time)
        self._coordinator = coordinator
        self._reentrant = arguments.flag(reentrant, "reentrant")

    def _leading(self) -> Any:
        return _Block(super()._leading(), self._coordinator, self._name, self._reentrant)
