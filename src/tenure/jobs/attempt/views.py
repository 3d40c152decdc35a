"""Proxies for the worker's leases, called views, which a job's function receives instead of the real leases.

A view depends on real leases held by the worker, but can be invalidated before they end, for example on a timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

from tenure.core import arguments
from tenure.core.api.lease import AsyncLease, Lease, LeaseBase
from tenure.core.backend import Backend
from tenure.core.lease_state import LeaseState, LostEvent
from tenure.core.values import Extended, ExtendOutcome, NotHeld, Outcome
from tenure.runtime.errors import LossReason
from tenure.runtime.steps import without_loop


class ViewState(LeaseState):
    """The state of a lease view, which ends when ``finish`` is called or any of the underlying leases ends."""

    def __init__(self, name: str, token: int, states: Sequence[LeaseState]) -> None:
        first = states[0]
        super().__init__(first.owner, name.encode(), b"", token, 0, first.node_id, first.lease_ms, True)
        # A view is never renewed, so suppress the warning about leases that are garbage collected without a release.
        self.granted_ms = first.granted_ms
        self.handle = True
        self._states: list[LeaseState] = []
        self._unsubscribe: list[Callable[[], object]] = []
        for state in states:
            self.depend_on(state)

    def depend_on(self, state: LeaseState) -> None:
        self._states.append(state)
        self._unsubscribe.append(
            LostEvent(state).on_set(lambda: self.finish(state.reason or LossReason.EXPIRED, state.detail))
        )

    def deadline(self) -> float:
        return min(state.deadline() for state in self._states)

    def over(self) -> bool:
        return self._ended()

    def _ended(self) -> bool:
        if not super()._ended():
            for state in self._states:
                if state.over() and state.reason:
                    self.finish(state.reason, state.detail)
        return bool(self.reason)

    def finish(self, reason: LossReason, detail: str = "") -> None:
        with self.owner.guard:
            if not self.reason:
                self.was_lost = reason != LossReason.RELEASED
                self.detail = detail
                self.reason = reason
            unsubscribe, self._unsubscribe = self._unsubscribe, []
        for callback in (*unsubscribe, *self.take_callbacks()):
            callback()


class Viewed(Protocol):
    """The object behind a lease proxy: either a worker's claim on a run, or a lease on one of the job's resources."""

    def fencing_lease(self) -> LeaseBase | None:
        """Return the real lease whose fencing token the backend checks."""

    async def verify(self, *, blocking: bool) -> None:
        """Check with the backend that the lease is still held, and invalidate the view if it is not."""

    def withdraw(self, reason: LossReason) -> None: ...


class ViewedResource:
    """Wraps a resource lease that the worker may keep after a timeout, so that the call cannot release it."""

    def __init__(self, lease: LeaseBase) -> None:
        self._lease = lease

    def fencing_lease(self) -> LeaseBase:
        return self._lease

    async def verify(self, *, blocking: bool) -> None:
        await verify_lease(self._lease, blocking=blocking)

    def withdraw(self, reason: LossReason) -> None:
        pass


async def verify_lease(lease: LeaseBase, *, blocking: bool) -> None:
    backend = lease._backend
    call = backend.verify(lease._state)
    if blocking:
        backend.run(call)
    else:
        await backend.run_async(call)


class _ViewBase(LeaseBase):
    """Base class of the blocking and asyncio views. ``extend`` does nothing, as the real leases renew themselves."""

    __slots__ = ()
    _viewed: Viewed
    _state: ViewState

    def _fencing(self) -> LeaseBase | None:
        granted = None if self._state.over() else self._viewed.fencing_lease()
        return None if self._state.over() else granted

    def _release_soon(self, outcome: Outcome = Outcome.COMPLETED) -> None:
        self._backend.loop.check_process()
        if not self._state.over():
            self._viewed.withdraw(LossReason.RELEASED)
            self._state.finish(LossReason.RELEASED)

    def _released(self) -> bool:
        held = not self._state.over()
        self._release_soon()
        return held

    def _extended(self, lease_time: arguments.Seconds | None) -> ExtendOutcome:
        self._lease_ms(lease_time)
        return NotHeld() if self._state.over() else Extended(self.remaining())


class LeaseView(_ViewBase, Lease):
    def __init__(self, backend: Backend, state: ViewState, viewed: Viewed) -> None:
        super().__init__(backend, state)
        self._viewed = viewed

    def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        return self._extended(lease_time)

    def verify(self) -> None:
        self.check()
        without_loop(self._viewed.verify(blocking=True))
        self.check()

    def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool:
        return self._released()


class AsyncLeaseView(_ViewBase, AsyncLease):
    def __init__(self, backend: Backend, state: ViewState, viewed: Viewed) -> None:
        super().__init__(backend, state)
        self._viewed = viewed

    def _for_threads(self) -> Lease:
        return LeaseView(self._backend, self._state, self._viewed)

    async def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        return self._extended(lease_time)

    async def verify(self) -> None:
        self.check()
        await self._viewed.verify(blocking=False)
        self.check()

    def _begin_release(self, outcome: Outcome = Outcome.COMPLETED) -> asyncio.Future[bool]:
        released: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        released.set_result(self._released())
        return released
