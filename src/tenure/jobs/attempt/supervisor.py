"""Starts the invocations of one attempt, and abandons them when they time out or the run is cancelled."""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from tenure.core.errors import CoordinationError
from tenure.core.runtime import logs
from tenure.jobs import states
from tenure.jobs.attempt.calls import error_handler
from tenure.jobs.attempt.claim import Claim, ClaimLost, EndAttempt
from tenure.jobs.attempt.invocation import Body, Invocation
from tenure.jobs.attempt.pools import CallPool, InlineCallPool, TaskCallPool, ThreadCallPool
from tenure.jobs.logs import call_of
from tenure.jobs.records import Work
from tenure.observe.jobs import CallKind, JobFailure, log_fields, observers

log = logs.Logger(__name__)

# How long a call may continue after its run is cancelled, so that a short step can finish and report its result.
CANCEL_GRACE_S: Final = 0.5
# A run that makes no writes is polled at most this often, in case the notification of its cancellation was lost.
CANCEL_POLL_S: Final = 2.0
WAIT_MAX_S: Final = 1.0
# During shutdown, a worker logs which run it is waiting for. These are the initial delay and the repeat interval.
STOPPING_LOG_S: Final = (2.0, 60.0)
ON_ERROR_TIMEOUT_S: Final = 60.0


class AttemptSupervisor:
    """Starts and monitors the calls of user code in one attempt. Create it with ``supervising``. Not thread-safe.

    Attributes:
        width: the maximum number of concurrent invocations.
        running: the invocations that have been started and not yet returned by ``next_ended``.
    """

    def __init__(self, claim: Claim, *, loop: bool) -> None:
        self.claim, job = claim, claim.job
        self.width = job.item_concurrency if loop else 1
        self.running: list[Invocation] = []
        name, around = f"tenure {job.name}", job.around_loop if loop else contextlib.nullcontext
        self.pool: CallPool
        if not claim.storage.blocks:
            self.pool = TaskCallPool(name)
        elif claim.worker.in_callers_thread and ((job.timeout is None and self.width == 1) or job.is_thread_bound()):
            self.pool, self.width = InlineCallPool(around), 1
        else:
            self.pool = ThreadCallPool(name, around)
        self._give_up_at = self._log_at = math.inf
        self._writes, self._checked_at = claim.writes, self.pool.clock()
        claim.on_cancelled = self.pool.wake

    def prepare(self, work: Work, body: Body, kind: CallKind = "attempt", timeout: float | None = None) -> Invocation:
        """Create an invocation without starting it. ``timeout`` is used only if the job has no timeout."""
        return Invocation(self.claim, work, body, self.claim.job.timeout or timeout, self.pool.clock, kind)

    def start(self, invocation: Invocation) -> None:
        self.pool.start(invocation)
        self.running.append(invocation)

    async def call(self, work: Work, body: Body) -> EndAttempt | None:
        """Run a single invocation and return its outcome, for a run that is not a loop. May raise ClaimLost."""
        self.start(invocation := self.prepare(work, body))
        await self.next_ended()
        if isinstance(invocation.outcome, ClaimLost):
            raise invocation.outcome
        assert invocation.outcome is None or isinstance(invocation.outcome, EndAttempt)
        return invocation.outcome

    async def notify_failure(
        self, work: Work, ended: EndAttempt, save: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """If the attempt failed, notify the observers, then call the job's ``on_error`` and wait for it.

        ``save`` is always awaited between these two. That way, observers see the exception even if saving fails, and
        ``on_error`` sees the run in its new state.
        """
        job, exception = self.claim.job, None if ended.reported else ended.exception
        if exception is not None:
            failure = JobFailure(
                ended.call or call_of(self.claim.run, work), ended.step, exception, ended.transition.state
            )
            for each in observers():
                each.call("on_job_failure", failure)
        if save is not None:
            await save()
        if exception is not None and ended.transition.failure:
            job.probe_failure(exception, ended.transition.state == "waiting")
        if job.on_error is None or exception is None:
            return
        self.start(invocation := self.prepare(work, error_handler(exception), "on_error", ON_ERROR_TIMEOUT_S))
        await self.next_ended(only=invocation)
        if isinstance(outcome := invocation.outcome, EndAttempt):
            log.error(
                "job.on_error_failed name=%s id=%s error=%s",
                job.name,
                self.claim.run.id,
                outcome,
                exc_info=outcome.cause,
                extra=log_fields(invocation.observation.call),
            )
            job.probe_failure(outcome.exception or exception, False)

    async def next_ended(self, wait_s: float = math.inf, only: Invocation | None = None) -> Invocation | None:
        """Wait for an invocation to finish or be abandoned, and return it. Return None after ``wait_s`` seconds.

        If user code raised an exception that is treated like a crash, such as KeyboardInterrupt, it is re-raised here.
        """
        pool = self.pool
        until = pool.clock() + wait_s
        while True:
            now = pool.clock()
            if self.claim.cancelled:
                self._give_up_at = min(self._give_up_at, now + CANCEL_GRACE_S)
            left_s = min(until, self._give_up_at if self.running else math.inf) - now
            for invocation in self.running if only is None else [only]:
                if invocation.finished or now >= self._give_up_at or (own_s := invocation.time_left()) <= 0:
                    return await self._collect(invocation)
                if self._is_winding_down() and invocation.hand_back_if_queued():
                    return await self._collect(invocation)
                left_s = min(left_s, own_s)
            if now >= until:
                return None
            await pool.wait(min(max(left_s, 0.0), WAIT_MAX_S))
            self._log_if_stopping()
            await self._poll_for_cancel()

    def _is_winding_down(self) -> bool:
        # This never applies to ``job.run``, because there may be no worker to continue the run.
        job = self.claim.job
        return not self.claim.worker.in_callers_thread and (job.stopping.is_set() or job.waits_for_drain(direct=False))

    async def _collect(self, invocation: Invocation) -> Invocation:
        def withdraw() -> None:
            if self.claim.cancelled:
                invocation.withdraw(lambda: EndAttempt(states.cancelled()))
            invocation.expire_if_overdue()

        if not invocation.finished:
            await self.pool.interrupt(invocation, withdraw)
        self._forget(invocation)
        if isinstance(outcome := invocation.outcome, EndAttempt):
            outcome.call, outcome.step = invocation.observation.call, invocation.observation.step
        elif outcome is not None and not isinstance(outcome, ClaimLost):
            raise outcome
        return invocation

    def _forget(self, invocation: Invocation) -> None:
        job = self.claim.job
        self.running.remove(invocation)
        self.pool.collect(invocation)
        with self.claim.guard:
            if abandoned := not invocation.finished:
                job.abandoned.add(invocation)
        if abandoned:
            invocation.limit_waits.release_slots()
            log.warning(
                "job.abandoned name=%s id=%s hung_calls=%d",
                job.name,
                self.claim.run.id,
                len(job.abandoned),
                extra=log_fields(invocation.observation.call),
            )

    def _log_if_stopping(self) -> None:
        claim, now = self.claim, self.pool.clock()
        if claim.job.stopping.is_set() and now >= self._log_at:
            self._log_at = now + STOPPING_LOG_S[1]
            log.warning(
                "job.delays_shutdown name=%s id=%s hint=its function is still running, or waiting for the backend to "
                "save a step",
                claim.job.name, claim.run.id, extra=log_fields(call_of(claim.run, claim.run.current)),
            )  # fmt: skip
        elif claim.job.stopping.is_set() and self._log_at == math.inf:
            self._log_at = now + STOPPING_LOG_S[0]

    async def _poll_for_cancel(self) -> None:
        claim, now = self.claim, self.pool.clock()
        # This costs one request for each run, so it is less frequent than the single poll for all other commands.
        interval_s = max(CANCEL_POLL_S, 2 * claim.worker.controls_age_s)
        if claim.writes != self._writes or claim.settled:
            self._writes, self._checked_at = claim.writes, now
        elif now - self._checked_at >= interval_s:
            self._checked_at = now
            with contextlib.suppress(CoordinationError):
                await claim.is_current(claim.storage)


@contextlib.asynccontextmanager
async def supervising(claim: Claim, *, loop: bool) -> AsyncIterator[AttemptSupervisor]:
    """Provide a supervisor for a claim. Invocations still running on exit are treated as if the process had crashed."""
    supervisor, closing = AttemptSupervisor(claim, loop=loop), False
    try:
        yield supervisor
    except GeneratorExit:
        # A coroutine that is being closed must not await.
        closing = True
        raise
    finally:
        for invocation in supervisor.running:
            invocation.withdraw(lambda: ClaimLost("its attempt was interrupted"))
        supervisor.pool.stop()
        if not closing:
            await supervisor.pool.join()
