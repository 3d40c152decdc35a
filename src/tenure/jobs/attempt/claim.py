"""A run in the hands of one worker."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from tenure.core.errors import CoordinationError, LossReason, UsageError, VersionConflictError, lost_error
from tenure.core.lease import LeaseBase
from tenure.core.runtime.steps import settled, without_loop
from tenure.electors.context import AnyLease
from tenure.jobs import states
from tenure.jobs.attempt.views import ViewState, verify_lease
from tenure.jobs.definition import Definition
from tenure.jobs.errors import NonRetryableError
from tenure.jobs.records import Owner, StoredRun
from tenure.jobs.states import Transition
from tenure.jobs.storage import JobStorage, run_lease_name, slot
from tenure.observe.jobs import JobCall


class EndAttempt(BaseException):
    """Ends the attempt of a run or an item. It is no ``Exception``, so the function's ``except Exception`` does not catch it.

    Attributes:
        cause: what the user's code has raised.
        refused: the service has refused a call, which certainly had no effect.
        retry_after: how many seconds the service has asked to wait.
        reported: the observers and ``on_error`` have already been told about it.
        timed_out: the call took longer than the job's timeout.
        call, step: where it has happened, if that was in the user's code.
    """

    def __init__(self, transition: Transition, cause: BaseException | None = None) -> None:
        super().__init__(transition.error)
        self.transition, self.cause = transition, cause
        self.refused = self.reported = self.timed_out = False
        self.call: JobCall | None = None
        self.step: str | None = None
        self.retry_after: float | None = None

    @property
    def logged_cause(self) -> BaseException | None:
        """The exception whose traceback is logged. A refusal that will be retried is expected, so it gets none."""
        return None if self.refused and self.transition.state == "waiting" else self.cause

    @property
    def exception(self) -> BaseException | None:
        """Why the attempt has failed, also if nothing has raised. None if it has not failed."""
        if self.cause is not None or self.transition.event not in states.FAILURES:
            return self.cause
        return (NonRetryableError if self.transition.event == "rejected" else RuntimeError)(self.transition.error)


class ClaimLost(BaseException):
    """This call cannot write the run any more. Whoever claims it next continues."""


class Worker(Protocol):
    """Whoever executes runs under one lease: a dispatcher, or a single call of ``job.run``. Any thread may call its methods.

    Attributes:
        controls_age_s: how old the operators' controls may be before an executor reads them again.
        resource_wait_s: how long a run stays in line for resources that it shares with other jobs.
        in_callers_thread: the job's function runs in the thread that makes the attempt, where its options allow that.
    """

    controls_age_s: float
    resource_wait_s: float
    in_callers_thread: bool

    @property
    def lease(self) -> AnyLease: ...
    def is_alive(self, owner: Owner) -> bool | None:
        """Whether another worker's lease lasts, or None if that is not known. False must be certain."""

    def began(self, claim: Claim) -> None: ...
    def ended(self, claim: Claim) -> None:
        """Unless ``claim.settled``, the run may still name this worker's lease, so the worker must clear the claim or end its lease."""


def owner_of(lease: AnyLease) -> Owner:
    return Owner(lease.name, lease.token)


def check(state: ViewState) -> None:
    """Raises ClaimLost if the state has ended, as far as this process knows."""
    if state.over() and state.reason:
        error = lost_error(state.shown, state.token, state.reason, state.detail)
        raise ClaimLost(error) from error


class _Mutex:
    """A lock for threads or for tasks, which shared code takes with ``async with``."""

    def __init__(self, blocks: bool) -> None:
        self._lock = threading.Lock() if blocks else asyncio.Lock()

    async def __aenter__(self) -> None:
        await settled(self._lock.acquire())

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


class Claim:
    """One attempt's hold on a run.

    Args:
        resources: the real leases that the run holds besides its claim.
        run_lease: the lease on the run's own name, if the caller holds it already.

    Attributes:
        guard: hold it to change ``run`` while calls are in progress. Replace the elements of ``run.work``, and do not change them.
        writing: held during each write of the run.
        lease_state: how long the claim lasts.
        settled: the run certainly does not name this claim any more.
        cancelled: an operator has cancelled the run. ``on_cancelled`` is called then, on any thread.
        writes: how many writes have been confirmed.
    """

    def __init__(
        self, job: Definition, worker: Worker, run: StoredRun, resources: Sequence[AnyLease], run_lease: AnyLease | None
    ) -> None:
        self.job, self.storage, self.worker, self.run, self.resources = job, job.storage, worker, run, resources
        self.worker_lease = worker.lease
        self.owner = owner_of(self.worker_lease)
        self.slot = slot(run.id)
        self.guard, self.writing = threading.RLock(), _Mutex(job.storage.blocks)
        leases = [each._state for each in (self.worker_lease, *resources)]
        self.lease_state = ViewState(run_lease_name(run.job, run.id), 0, leases)
        self.settled = self.cancelled = False
        self.on_cancelled: Callable[[], object] = lambda: None
        self.writes = 0
        self._claimed_at = self._changes = self._saved = 0
        self._unwritable: object = None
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
        self.lease_state.token = max(run.revision, run.token)
        run.token = run.token if keeps_name else self.lease_state.token

    @property
    def token(self) -> int:
        return self.lease_state.token

    def _lasts(self) -> bool:
        return not self.lease_state.over()

    def check(self) -> None:
        check(self.lease_state)

    async def save(self) -> None:
        """Write the run's progress. Raises ClaimLost unless that is confirmed. Concurrent callers share one write.

        It does not check the lease, because the version fences it, and a result is worth saving even after the lease has ended.
        """
        with self.guard:
            wanted = self._changes = self._changes + 1
        async with self.writing:
            if self._saved < wanted:
                with self._write():
                    with self.guard:
                        changes, snapshot = self._changes, copy.copy(self.run)
                    await self.storage.save(snapshot, self._lasts)
                self.run.revision, self.run.updated, self._saved = snapshot.revision, snapshot.updated, changes

    async def end(self, transition: Transition, cause: BaseException | None = None) -> None:
        """Save how the attempt ended, even after the lease has ended, if nobody has taken over. Raises ClaimLost otherwise."""
        self.withdraw(LossReason.RELEASED)
        async with self.writing:
            with self._write():
                await self.storage.apply(self.run, transition, self.job.keeps_trying, cause)
            self.settled, self._unwritable = True, "the attempt has ended"

    @contextlib.contextmanager
    def _write(self) -> Iterator[None]:
        if self._unwritable is not None:
            raise ClaimLost(self._unwritable)
        # This write succeeds only if the store has every earlier one of this claim, so a loss since then does not concern the run.
        for loss in self.storage.backend.known_losses() or ():
            if self._claimed_at < loss.first_version and not self.worker_lease._state.over():
                self.run.checked_until = max(self.run.checked_until, loss.until)
        try:
            yield
        except CoordinationError as error:
            self.withdraw(LossReason.NOT_HELD)
            changed = isinstance(error, VersionConflictError)
            self._unwritable = "it was cancelled, or another worker has taken over" if changed else str(error)
            raise ClaimLost(self._unwritable) from error
        self.writes += 1
        self.job.unwritable_since = None

    async def is_paused(self) -> bool:
        """Whether operators want this worker to leave the run alone. Raises EndAttempt if they are trying to cancel it."""
        # If this fails, the next write finds out whether the outage lasts.
        with contextlib.suppress(CoordinationError):
            await self.storage.refresh_controls(self.worker.controls_age_s)
        control = self.storage.control(self.job.name)
        if self.run.id in control.cancelling:
            self._note_cancelled()
            raise EndAttempt(states.cancelled())
        return control.holds_back(self.job.version, self.run.bypassed_pause)

    def _note_cancelled(self) -> None:
        self.cancelled = True
        self.on_cancelled()

    def withdraw(self, reason: LossReason) -> None:
        """End the claim in this process, so that no further step begins and its lease fails. Any thread may call this."""
        self.lease_state.finish(reason)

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
                lease = without_loop(storage.acquire(self.lease_state.shown, lease_time, 2 * lease_time))
                try:
                    if lease is not None and without_loop(self.is_current(storage)):
                        self._run_lease, self._own_run_lease, lease = lease, True, None
                        self.lease_state.depend_on(self._run_lease._state)
                finally:
                    if lease is not None:
                        lease.release_soon()
            return self._run_lease if self._lasts() else None

    async def is_current(self, storage: JobStorage) -> bool:
        """Ask the store whether the run still names this claim."""
        found = await storage.peek(self.run.job, self.slot)
        if found is None or found.owner != self.owner:
            self.withdraw(LossReason.NOT_HELD)
        if found is not None and (found.instance, found.state) == (self.run.instance, "cancelled"):
            self._note_cancelled()
        return self._lasts()

    async def verify(self, *, blocking: bool) -> None:
        await verify_lease(self.worker_lease, blocking=blocking)
        await self.is_current(JobStorage(self.storage.coordinator.blocking) if blocking else self.storage)
