"""A worker's exclusive claim on a run, through which the attempt saves its progress."""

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
    """Raised to end the current attempt of a run or loop item.

    It derives from ``BaseException`` so that ``except Exception`` in the job's function does not catch it.

    Attributes:
        cause: the exception raised by user code, if any.
        refused: the external service rejected the call, so the call is known to have had no effect.
        retry_after: the delay in seconds that the external service requested.
        reported: observers and ``on_error`` have already been notified.
        timed_out: the call exceeded the job's timeout.
        got_no_slot: the call stopped waiting for a ``Limit``.
        call, step: the call of user code and the step in which the attempt ended, if any.
    """

    def __init__(self, transition: Transition, cause: BaseException | None = None) -> None:
        super().__init__(transition.error)
        self.transition, self.cause = transition, cause
        self.refused = self.reported = self.timed_out = self.got_no_slot = False
        self.call: JobCall | None = None
        self.step: str | None = None
        self.retry_after: float | None = None

    @property
    def logged_cause(self) -> BaseException | None:
        """The exception to log with a traceback. None for a rejected call that will be retried, which is routine."""
        return None if self.refused and self.transition.state == "waiting" else self.cause

    @property
    def exception(self) -> BaseException | None:
        """The exception that failed the attempt, synthesized if none was raised. None if the attempt did not fail."""
        if self.cause is not None or self.transition.event not in states.FAILURES:
            return self.cause
        return (NonRetryableError if self.transition.event == "rejected" else RuntimeError)(self.transition.error)


class ClaimLost(BaseException):
    """Raised when this attempt can no longer write the run. The next worker to claim the run continues it."""


class Worker(Protocol):
    """Executes runs under a single lease. Implemented by the dispatcher and by direct calls of ``job.run``.

    All methods are thread-safe.

    Attributes:
        controls_age_s: how long cached pause and cancel commands may be used before they are read again.
        resource_wait_s: how long a run waits for resources that it shares with other jobs.
        in_callers_thread: call the job's function in the current thread, if the job's options allow it.
    """

    controls_age_s: float
    resource_wait_s: float
    in_callers_thread: bool

    @property
    def lease(self) -> AnyLease: ...
    def is_alive(self, owner: Owner) -> bool | None:
        """Return whether another worker still holds its lease, or None if unknown. Never return False as a guess."""

    def began(self, claim: Claim) -> None: ...
    def ended(self, claim: Claim) -> None:
        """Called when the attempt has ended.

        Unless ``claim.settled`` is set, the stored run may still list this worker as its owner. The worker must then
        clear the claim or release its lease, because no other worker can claim the run until it does.
        """


def owner_of(lease: AnyLease) -> Owner:
    return Owner(lease.name, lease.token)


def check(state: ViewState) -> None:
    """Raise ClaimLost if this process knows that the lease has ended. This does not contact the backend."""
    if state.over() and state.reason:
        error = lost_error(state.shown, state.token, state.reason, state.detail)
        raise ClaimLost(error) from error


class _Mutex:
    """Wraps a threading lock or an asyncio lock, so that code shared by both job types can use ``async with``."""

    def __init__(self, blocks: bool) -> None:
        self._lock = threading.Lock() if blocks else asyncio.Lock()

    async def __aenter__(self) -> None:
        await settled(self._lock.acquire())

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


class Claim:
    """A worker's exclusive hold on a run for the duration of one attempt.

    Args:
        resources: the leases held for the job's ``resources``.
        run_lease: the lease named after the run, if the caller already holds it.

    Attributes:
        guard: protects ``run`` while calls are in progress. Elements of ``run.work`` must be replaced rather than
            mutated.
        writing: serializes writes of the run.
        lease_state: tracks whether the claim is still valid.
        settled: the stored run is known to no longer refer to this claim.
        cancelled: an operator has cancelled the run. ``on_cancelled`` is then called, from any thread.
        writes: the number of confirmed writes.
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
        """Store this worker as the run's owner, and increment the attempt count if ``counts`` is true.

        Raises VersionConflictError if another worker claimed the run first.
        """
        run, job = self.run, self.job
        # A schedule's run is never retried, so it keeps the node id of the worker that made its only attempt.
        keeps_node_id = run.single_attempt and not counts
        node_id = None if keeps_node_id else self.worker_lease.node_id
        run.unverified = False
        if run.parent is not None:
            # A loop item that is retried as a separate run needs a higher fencing token than its parent run, even on
            # stores that count versions separately for each key.
            run.token += 1
        await self.storage.apply(
            run, states.claimed(run, self.owner, node_id, job.version, counts), self._is_lease_valid
        )
        self._claimed_at = run.revision
        self.lease_state.token = max(run.revision, run.token)
        run.token = run.token if keeps_node_id else self.lease_state.token

    @property
    def token(self) -> int:
        return self.lease_state.token

    def _is_lease_valid(self) -> bool:
        return not self.lease_state.over()

    def check(self) -> None:
        check(self.lease_state)

    async def save(self) -> None:
        """Save the run's progress, or raise ClaimLost if the write is not confirmed.

        Concurrent callers share one write. The lease is not checked, because the write is conditional on the record's
        version, and a step result is worth saving even after the lease has expired.
        """
        with self.guard:
            wanted = self._changes = self._changes + 1
        async with self.writing:
            if self._saved < wanted:
                with self._write():
                    with self.guard:
                        changes, snapshot = self._changes, copy.copy(self.run)
                    await self.storage.save(snapshot, self._is_lease_valid)
                self.run.revision, self.run.updated, self._saved = snapshot.revision, snapshot.updated, changes

    async def end(self, transition: Transition, cause: BaseException | None = None) -> None:
        """Save the outcome of the attempt, or raise ClaimLost if the write fails.

        This succeeds even after the lease has expired, provided that no other worker has taken over the run.
        """
        self.withdraw(LossReason.RELEASED)
        async with self.writing:
            with self._write():
                await self.storage.apply(self.run, transition, self.job.should_retry_write, cause)
            self.settled, self._unwritable = True, "the attempt has ended"

    @contextlib.contextmanager
    def _write(self) -> Iterator[None]:
        if self._unwritable is not None:
            raise ClaimLost(self._unwritable)
        # The conditional write succeeds only if the store still has all earlier writes made under this claim. A
        # successful write therefore proves that none of them has been lost. It proves nothing about the separate run
        # of an item in ``run.split``, which would inherit ``checked_until`` if it had to be created again.
        losses = self.storage.backend.known_losses() if self.run.split is None else None
        for loss in losses or ():
            if self._claimed_at < loss.first_version and not self.worker_lease._state.over():
                self.run.checked_until = max(self.run.checked_until, loss.until)
        try:
            yield
        except CoordinationError as error:
            self.withdraw(LossReason.NOT_HELD)
            conflict = "the run was cancelled, another worker has taken over, or the store lost writes"
            self._unwritable = conflict if isinstance(error, VersionConflictError) else str(error)
            raise ClaimLost(self._unwritable) from error
        self.writes += 1
        self.job.unwritable_since = None

    async def is_paused(self) -> bool:
        """Return whether the job is paused for this run. Raises EndAttempt if an operator is cancelling the run."""
        # Errors can be ignored here, because a lasting outage also makes the next write fail.
        with contextlib.suppress(CoordinationError):
            await self.storage.refresh_controls(self.worker.controls_age_s)
        control = self.storage.control(self.job.name)
        if self.run.id in control.cancelling:
            self._note_cancelled()
            raise EndAttempt(states.cancelled())
        return control.blocks_run(self.job.version, self.run.bypassed_pause)

    def _note_cancelled(self) -> None:
        self.cancelled = True
        self.on_cancelled()

    def withdraw(self, reason: LossReason) -> None:
        """Invalidate the claim locally, so that no more steps start and ``run.lease`` is lost. Thread-safe."""
        self.lease_state.finish(reason)

    def close(self) -> None:
        """Release the claim's local resources. Call this after the job's function has returned or raised."""
        self.withdraw(LossReason.RELEASED)
        with self._acquiring:
            if self._own_run_lease and self._run_lease is not None:
                with contextlib.suppress(UsageError):
                    self._run_lease._release_soon()

    def fencing_lease(self) -> LeaseBase | None:
        """Return the lease that fences this run's transactions and record writes, or None if the claim has ended.

        Few runs need this lease, so it is acquired on first use, with a blocking call. A worker that takes over the run
        must acquire the same lease. If this worker acquires it first, the takeover waits. Otherwise, this worker
        detects the takeover when it checks the run's owner after acquiring the lease.
        """
        with self._acquiring:
            if self._run_lease is None and self._is_lease_valid():
                storage, lease_time = JobStorage(self.storage.coordinator.blocking), self.job.lease_time
                lease = without_loop(storage.acquire(self.lease_state.shown, lease_time, 2 * lease_time))
                try:
                    if lease is not None and without_loop(self.is_current(storage)):
                        self._run_lease, self._own_run_lease, lease = lease, True, None
                        self.lease_state.depend_on(self._run_lease._state)
                finally:
                    if lease is not None:
                        lease._release_soon()
            return self._run_lease if self._is_lease_valid() else None

    async def is_current(self, storage: JobStorage) -> bool:
        """Read the run from the backend and return whether this claim still owns it."""
        found = await storage.peek(self.run.job, self.slot)
        if found is None or found.owner != self.owner:
            self.withdraw(LossReason.NOT_HELD)
        if found is not None and (found.instance, found.state) == (self.run.instance, "cancelled"):
            self._note_cancelled()
        return self._is_lease_valid()

    async def verify(self, *, blocking: bool) -> None:
        await verify_lease(self.worker_lease, blocking=blocking)
        await self.is_current(JobStorage(self.storage.coordinator.blocking) if blocking else self.storage)
