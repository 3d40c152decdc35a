"""A run in the hands of one worker, and the lease through which the job's function sees that claim."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from tenure.core import arguments
from tenure.core.errors import CoordinationError, LossReason, UsageError, VersionConflictError
from tenure.core.lease import AsyncLease, Lease, LeaseBase
from tenure.core.lease_state import LeaseState
from tenure.core.runtime.steps import without_loop
from tenure.core.values import Extended, ExtendOutcome, NotHeld, Outcome
from tenure.electors.context import AnyLease
from tenure.jobs import states
from tenure.jobs.definition import Definition, NeverRan
from tenure.jobs.records import Owner, RunRecord, describe, traceback_of
from tenure.jobs.states import Transition
from tenure.jobs.storage import JobStorage, run_lease_name, slot


class EndAttempt(BaseException):
    """Ends the attempt of a run or an item. It is no ``Exception``, so the function's ``except Exception`` does not catch it."""

    def __init__(self, transition: Transition, cause: BaseException | None = None) -> None:
        super().__init__(transition.error)
        self.transition, self.cause = transition, cause


class ClaimLost(BaseException):
    """This worker cannot write the run any more. Whoever claims it next continues."""


class Worker(Protocol):
    """Whoever executes runs under one lease: a dispatcher, or a single call of ``job.run``. Any thread may call its methods.

    Attributes:
        controls_age_s: how old the operators' controls may be before an executor reads them again.
        resource_wait_s: how long a run stays in line for resources that it shares with other jobs.
    """

    controls_age_s: float
    resource_wait_s: float

    @property
    def lease(self) -> AnyLease: ...
    def is_alive(self, owner: Owner) -> bool | None:
        """Whether another worker's lease lasts, or None if that is not known. False must be certain."""

    def began(self, claim: Claim) -> None: ...
    def ended(self, claim: Claim) -> None:
        """Unless ``claim.settled``, the run may still name this worker's lease, so the worker must clear the claim or end its lease."""


def owner_of(lease: AnyLease) -> Owner:
    return Owner(lease.name, lease.token)


class Claim:
    """One attempt's hold on a run.

    Args:
        resources: the real leases that the run holds besides its claim.
        run_lease: the lease on the run's own name, if the caller holds it already.

    Attributes:
        lease: the view of this claim for the job's function. It exists once ``begin`` has returned.
        settled: the run certainly does not name this claim any more.
        writes: how many writes have been confirmed.
    """

    lease: AnyLease

    def __init__(
        self, job: Definition, worker: Worker, run: RunRecord, resources: Sequence[AnyLease], run_lease: AnyLease | None
    ) -> None:
        self.job, self.storage, self.worker, self.run = job, job.storage, worker, run
        self.worker_lease = worker.lease
        self.owner = owner_of(self.worker_lease)
        self.slot = slot(run.id)
        self.settled = False
        self.writes = 0
        self._claimed_at = 0
        self._state = _ClaimState(run_lease_name(run.job, run.id), [self.worker_lease, *resources])
        self._run_lease, self._own_run_lease = run_lease, False
        self._acquiring = threading.Lock()

    async def begin(self, counts: bool) -> None:
        """Claim the run. ``counts``: this begins an attempt. Raises VersionConflictError if another worker was faster."""
        run, job = self.run, self.job
        # A schedule's only attempt is not repeated, so its run keeps showing who made it.
        keeps_name = run.single_attempt and not counts
        node_id = None if keeps_name else self.worker_lease.node_id
        run.unverified = False
        if run.parent is not None:
            # An item's own run continues above the tokens of its loop, even where each key counts its own versions.
            run.token += 1
        await self.storage.apply(run, states.claimed(run, self.owner, node_id, job.version, counts), self._lasts)
        self._claimed_at = run.revision
        self._state.token = max(run.revision, run.token)
        run.token = run.token if keeps_name else self._state.token
        self.lease = (_ClaimLease if self.storage.blocks else _AsyncClaimLease)(self)

    @property
    def token(self) -> int:
        return self._state.token

    def _lasts(self) -> bool:
        return not self._state.over()

    def check(self) -> None:
        """Raises ClaimLost if the claim has ended, as far as this process knows."""
        try:
            self.lease.check()
        except CoordinationError as error:
            raise ClaimLost(error) from error

    async def save(self) -> None:
        """Write the run's progress. Raises ClaimLost unless that is confirmed.

        It does not check the lease, because the version fences it, and a result is worth saving even after the lease has ended.
        """
        with self._writing():
            await self.storage.save(self.run, self._lasts)

    async def end(self, transition: Transition, cause: BaseException | None = None) -> None:
        """Save how the attempt ended, even after the lease has ended, if nobody has taken over. Raises ClaimLost otherwise."""
        self.withdraw(LossReason.RELEASED)
        with self._writing():
            await self.storage.apply(self.run, transition, lambda: True, cause)
        self.settled = True

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        # This write succeeds only if the store has every earlier one of this claim, so a loss since then does not concern the run.
        for loss in self.storage.backend.known_losses() or ():
            if self._claimed_at < loss.first_version and not self.worker_lease._state.over():
                self.run.checked_until = max(self.run.checked_until, loss.until)
        try:
            yield
        except CoordinationError as error:
            self.withdraw(LossReason.NOT_HELD)
            changed = isinstance(error, VersionConflictError)
            raise ClaimLost("it was cancelled, or another worker has taken over" if changed else error) from error
        self.writes += 1

    async def is_paused(self) -> bool:
        """Whether operators want this worker to leave the run alone. Raises EndAttempt if they are trying to cancel it."""
        # If this fails, the next write finds out whether the outage lasts.
        with contextlib.suppress(CoordinationError):
            await self.storage.refresh_controls(self.worker.controls_age_s)
        control = self.storage.control(self.job.name)
        if self.run.id in control.cancelling:
            raise EndAttempt(states.cancelled())
        return control.holds_back(self.job.version, self.run.bypassed_pause)

    def failure(self, error: BaseException) -> EndAttempt:
        """How an exception of the user's code ends the attempt."""
        if isinstance(error, NeverRan):
            return self.rejection(str(error))
        storage, run = self.storage, self.run
        transition = states.attempt_failed(
            run, describe(error), storage.now(), self.job.retry, storage.random(), traceback_of(error)
        )
        return EndAttempt(transition, error)

    def rejection(self, message: str) -> EndAttempt:
        return EndAttempt(states.rejected(self.run, message))

    def withdraw(self, reason: LossReason) -> None:
        """End the claim in this process, so that no further step begins and its lease fails. Any thread may call this."""
        self._state.finish(reason)

    def close(self) -> None:
        """Call this when the job's function has returned, however it did."""
        self.withdraw(LossReason.RELEASED)
        with self._acquiring:
            if self._own_run_lease and self._run_lease is not None:
                with contextlib.suppress(UsageError):
                    self._run_lease.release_soon()

    def fencing_lease(self) -> LeaseBase | None:
        """The real lease that fences this run's transactions and record writes, or None if the claim has ended.

        Few runs need it, so it is acquired on first use, which blocks. A worker that takes over holds the same name while it claims the
        run. So either it waits for this lease, or the check after the grant finds its claim.
        """
        with self._acquiring:
            if self._run_lease is None and self._lasts():
                storage, lease_time = JobStorage(self.storage.coordinator.blocking), self.job.lease_time
                lease = without_loop(storage.acquire(self._state.shown, lease_time, 2 * lease_time))
                try:
                    if lease is not None and without_loop(self.is_current(storage)):
                        self._run_lease, self._own_run_lease, lease = lease, True, None
                        self._state.depend_on(self._run_lease)
                finally:
                    if lease is not None:
                        lease.release_soon()
            return self._run_lease if self._lasts() else None

    async def is_current(self, storage: JobStorage) -> bool:
        """Ask the store whether the run still names this claim."""
        found = await storage.peek(self.run.job, self.slot)
        if found is None or found.owner != self.owner:
            self.withdraw(LossReason.NOT_HELD)
        return self._lasts()


class _ClaimState(LeaseState):
    """It lasts as long as all the leases that it depends on, or until it is finished."""

    def __init__(self, name: str, leases: Sequence[AnyLease]) -> None:
        first = leases[0]._state
        super().__init__(first.owner, name.encode(), b"", 0, 0, first.node_id, first.lease_ms, True)
        # The view renews nothing, so dropping it deserves no warning.
        self.granted_ms, self.handle = first.granted_ms, True
        self._states: list[LeaseState] = []
        self._unsubscribe: list[Callable[[], object]] = []
        for lease in leases:
            self.depend_on(lease)

    def depend_on(self, lease: AnyLease) -> None:
        state = lease._state
        self._states.append(state)
        self._unsubscribe.append(
            lease.lost.on_set(lambda: self.finish(state.reason or LossReason.EXPIRED, state.detail))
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
                self.told, self.detail, self.reason = reason != LossReason.RELEASED, detail, reason
            unsubscribe, self._unsubscribe = self._unsubscribe, []
        for callback in (*unsubscribe, *self.take_callbacks()):
            callback()


class _ClaimLeaseBase(LeaseBase):
    """What both kinds of views share. The worker's own lease is renewed anyway, so there is nothing to extend."""

    __slots__ = ()
    _claim: Claim

    def _fencing(self) -> LeaseBase | None:
        return self._claim.fencing_lease()

    def release_soon(self, outcome: Outcome = Outcome.COMPLETED) -> None:
        self._backend.check_process()
        self._claim.withdraw(LossReason.RELEASED)

    def _released(self) -> bool:
        held = not self._state.over()
        self.release_soon()
        return held

    def _extended(self, lease_time: arguments.Seconds | None) -> ExtendOutcome:
        self._lease_ms(lease_time)
        return NotHeld() if self._state.over() else Extended(self.remaining())

    def _not_exported(self) -> UsageError:
        return UsageError("the lease of a run cannot be exported", "another worker takes over when this attempt ends")


class _ClaimLease(_ClaimLeaseBase, Lease):
    def __init__(self, claim: Claim) -> None:
        super().__init__(claim.storage.backend, claim._state)
        self._claim = claim

    def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        return self._extended(lease_time)

    def verify(self) -> None:
        self.check()
        self._backend.run(self._backend.verify(self._claim.worker_lease._state))
        without_loop(self._claim.is_current(JobStorage(self._claim.storage.coordinator.blocking)))
        self.check()

    def export(self, lease_time: arguments.Seconds | None = None) -> str:
        raise self._not_exported()

    def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool:
        return self._released()


class _AsyncClaimLease(_ClaimLeaseBase, AsyncLease):
    def __init__(self, claim: Claim) -> None:
        super().__init__(claim.storage.backend, claim._state)
        self._claim = claim

    def for_threads(self) -> Lease:
        return _ClaimLease(self._claim)

    async def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        return self._extended(lease_time)

    async def verify(self) -> None:
        self.check()
        await self._backend.run_async(self._backend.verify(self._claim.worker_lease._state))
        await self._claim.is_current(self._claim.storage)
        self.check()

    async def export(self, lease_time: arguments.Seconds | None = None) -> str:
        raise self._not_exported()

    def begin_release(self, outcome: Outcome = Outcome.COMPLETED) -> asyncio.Future[bool]:
        released: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        released.set_result(self._released())
        return released
