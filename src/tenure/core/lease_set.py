"""Leases that were granted together, for threads and for tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from tenure.core import arguments
from tenure.core.errors import CoordinationError, LossReason, UsageError
from tenure.core.lease import AsyncBlock, AsyncLease, Block, Lease, LeaseBase, release_all_soon
from tenure.core.runtime.waiters import ThreadWaiter
from tenure.core.values import Extended, ExtendOutcome, NotHeld, Outcome, Unknown


def joined(outcomes: Iterable[ExtendOutcome]) -> ExtendOutcome:
    """One outcome for all: the worst one, and of extensions the shortest."""
    found = list(outcomes)
    if any(isinstance(outcome, NotHeld) for outcome in found):
        return NotHeld()
    remaining = [outcome.remaining for outcome in found if isinstance(outcome, Extended)]
    return Extended(min(remaining)) if len(remaining) == len(found) else Unknown()


class LeaseSet(tuple[Lease, ...], Block):
    """Leases that were granted together, in the order of their names. A ``with`` block works as for a ``Lease``."""

    __slots__ = ()

    @property
    def _leases(self) -> Sequence[LeaseBase]:
        return self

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
        waiting: list[tuple[str, ThreadWaiter]] = []
        try:
            backend = self[0]._backend
            backend.check_blocking()
            for lease in self:
                waiter = ThreadWaiter()
                if (reason := backend.begin_release(lease._state, outcome, waiter)) is not None:
                    waiting.append((reason, waiter))
        except UsageError:
            raise
        except BaseException:
            # A signal handler has raised.
            release_all_soon(self, outcome)
            raise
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


class AsyncLeaseSet(tuple[AsyncLease, ...], AsyncBlock):
    """``LeaseSet`` for tasks."""

    __slots__ = ()

    @property
    def _leases(self) -> Sequence[LeaseBase]:
        return self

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
            release_all_soon(self, outcome)
            raise
        freed = await asyncio.gather(*releasing, return_exceptions=True)
        for each in freed:
            if isinstance(each, BaseException):
                raise each
        return all(freed) and all(lease._state.reason != LossReason.REVOKED for lease in self)
