"""Leases that were granted together, for threads and for tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from tenure.core import arguments
from tenure.core.errors import CoordinationError, LossReason
from tenure.core.lease import AsyncLease, Lease, LeaseBase, enter, note_end, outcome_of
from tenure.core.runtime.io_thread import on_io_thread
from tenure.core.runtime.waiters import ThreadWaiter
from tenure.core.values import Extended, ExtendOutcome, NotHeld, Outcome, Unknown


def joined(outcomes: Iterable[ExtendOutcome]) -> ExtendOutcome:
    """One outcome for all: the worst one, and of extensions the shortest."""
    found = list(outcomes)
    if any(isinstance(outcome, NotHeld) for outcome in found):
        return NotHeld()
    remaining = [outcome.remaining for outcome in found if isinstance(outcome, Extended)]
    return Extended(min(remaining)) if len(remaining) == len(found) else Unknown()


def _release_soon(leases: Iterable[LeaseBase], outcome: Outcome) -> None:
    for lease in leases:
        lease.release_soon(outcome)


class LeaseSet(tuple[Lease, ...]):
    """Leases that were granted together, in the order of their names. A ``with`` block works as for a ``Lease``."""

    __slots__ = ()

    def check(self) -> None:
        """Raises LeaseLostError if any lease is over."""
        for lease in self:
            lease.check()

    def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        """Extend all leases. Returns ``NotHeld`` if any lease is over, else ``Unknown`` if any outcome is unknown, else the shortest
        ``Extended``.
        """
        backend = self[0]._backend
        backend.check_blocking()
        waiting = [(lease._extension(lease_time), ThreadWaiter()) for lease in self]
        for request, waiter in waiting:
            backend.loop.start(request, waiter)
        return joined(waiter.wait(backend.alive) for _, waiter in waiting)

    def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool:
        """Release all leases at once. Returns True if all were held until now. Errors as in ``Lease.release``, after every lease was
        tried.
        """
        backend = self[0]._backend
        backend.check_blocking()
        waiting: list[tuple[str, ThreadWaiter]] = []
        for lease in self:
            waiter = ThreadWaiter()
            try:
                reason = backend.begin_release(lease._state, outcome, waiter)
            except BaseException:
                # Ctrl-C: release the remaining leases, too.
                _release_soon(self, outcome)
                raise
            if reason is not None:
                waiting.append((reason, waiter))
        ours = len(waiting) == len(self)
        failure: CoordinationError | None = None
        for reason, waiter in waiting:
            try:
                ours = bool(waiter.wait(backend.alive)) and reason != LossReason.REVOKED and ours
            except CoordinationError as error:
                failure = error
        if failure is not None:
            raise failure
        return ours

    def __enter__(self) -> LeaseSet:
        enter(*self)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        note_end(error, *self)
        outcome = outcome_of(error)
        try:
            if on_io_thread():
                _release_soon(self, outcome)
            else:
                self.release(outcome)
        except CoordinationError as failure:
            if error is None and isinstance(failure, ValueError):
                raise
            self[0]._unreleased(failure)


class AsyncLeaseSet(tuple[AsyncLease, ...]):
    """``LeaseSet`` for tasks."""

    __slots__ = ()

    def check(self) -> None:
        """Raises LeaseLostError if any lease is over."""
        for lease in self:
            lease.check()

    async def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        """See ``LeaseSet.extend``."""
        return joined(await asyncio.gather(*(lease.extend(lease_time) for lease in self)))

    async def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool:
        """See ``LeaseSet.release``."""
        # All releases begin before the first is awaited, so that a cancelled caller leaves no lease unreleased.
        try:
            releasing = [lease.begin_release(outcome) for lease in self]
        except BaseException:
            # No event loop runs, as in ``AsyncLease``, or Ctrl-C.
            _release_soon(self, outcome)
            raise
        freed = await asyncio.gather(*releasing, return_exceptions=True)
        for each in freed:
            if isinstance(each, BaseException):
                raise each
        return all(freed) and all(lease._state.reason != LossReason.REVOKED for lease in self)

    async def __aenter__(self) -> AsyncLeaseSet:
        enter(*self)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        note_end(error, *self)
        outcome = outcome_of(error)
        try:
            if isinstance(error, GeneratorExit):
                _release_soon(self, outcome)
            else:
                await self.release(outcome)
        except CoordinationError as failure:
            if error is None and isinstance(failure, ValueError):
                raise
            self[0]._unreleased(failure)
