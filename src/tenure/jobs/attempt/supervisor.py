"""Starts the invocations of one attempt, and gives up on those that time out or whose run is cancelled."""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from tenure.core.errors import CoordinationError
from tenure.jobs import states
from tenure.jobs.attempt.calls import error_handler
from tenure.jobs.attempt.claim import Claim, ClaimLost, EndAttempt
from tenure.jobs.attempt.invocation import Body, Invocation
from tenure.jobs.attempt.lanes import InlineLanes, Lanes, TaskLanes, ThreadLanes
from tenure.jobs.logs import call_of
from tenure.jobs.records import Work
from tenure.observe.jobs import CallKind, JobFailure, log_fields, observers

log = logging.getLogger(__name__)

# After ``cancel``, a call gets this long to end by itself, so that an ordinary step finishes and reports its result.
CANCEL_GRACE_S: Final = 0.5
# A notification of ``cancel`` can get lost, so a run that writes nothing is read again. This is the shortest interval.
CANCEL_POLL_S: Final = 2.0
WAIT_MAX_S: Final = 1.0
# A worker that is shutting down says what it is waiting for after the first time, and repeats that after the second.
STOPPING_LOG_S: Final = (2.0, 60.0)
ON_ERROR_TIMEOUT_S: Final = 60.0


class AttemptSupervisor:
    """Use it on one thread or task, through ``supervising``.

    Attributes:
        width: how many invocations can run concurrently.
        running: those that have been started, and not yet returned by ``next_ended``.
    """

    def __init__(self, claim: Claim, *, loop: bool) -> None:
        self.claim, job = claim, claim.job
        self.width = job.item_concurrency if loop else 1
        self.running: list[Invocation] = []
        name, around = f"tenure {job.name}", job.around_loop if loop else contextlib.nullcontext
        self.lanes: Lanes
        if not claim.storage.blocks:
            self.lanes = TaskLanes(name)
        elif claim.worker.in_callers_thread and ((job.timeout is None and self.width == 1) or job.is_thread_bound()):
            self.lanes, self.width = InlineLanes(around), 1
        else:
            self.lanes = ThreadLanes(name, around)
        self._give_up_at = self._log_at = math.inf
        self._writes, self._heard_at = claim.writes, self.lanes.clock()
        claim.on_cancelled = self.lanes.wake

    def prepare(self, work: Work, body: Body, kind: CallKind = "attempt", timeout: float | None = None) -> Invocation:
        """``timeout`` applies if the job has none."""
        return Invocation(self.claim, work, body, self.claim.job.timeout or timeout, self.lanes.clock, kind)

    def start(self, invocation: Invocation) -> None:
        self.lanes.start(invocation)
        self.running.append(invocation)

    async def call(self, work: Work, body: Body) -> EndAttempt | None:
        """Make the only invocation of a run that is no loop. Raises ClaimLost."""
        self.start(invocation := self.prepare(work, body))
        await self.next_ended()
        if isinstance(invocation.outcome, ClaimLost):
            raise invocation.outcome
        assert invocation.outcome is None or isinstance(invocation.outcome, EndAttempt)
        return invocation.outcome

    async def notify_failure(
        self, work: Work, ended: EndAttempt, save: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """If the attempt of this work has failed, tell the observers, and call the job's ``on_error`` and wait for it.

        ``save`` is awaited in any case, between the two. So the observers hear of an exception even if it cannot be saved, and
        ``on_error`` finds the run in its new state.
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
        """Wait until an invocation has finished or has been given up. Returns None after ``wait_s``.

        If the user's code was ended by an exception that stands for a kill, such as KeyboardInterrupt, this raises it.
        """
        lanes = self.lanes
        until = lanes.clock() + wait_s
        while True:
            now = lanes.clock()
            if self.claim.cancelled:
                self._give_up_at = min(self._give_up_at, now + CANCEL_GRACE_S)
            left_s = min(until, self._give_up_at if self.running else math.inf) - now
            for invocation in self.running if only is None else [only]:
                if invocation.finished or now >= self._give_up_at or (own_s := invocation.time_left()) <= 0:
                    return await self._collect(invocation)
                left_s = min(left_s, own_s)
            if now >= until:
                return None
            await lanes.wait(min(max(left_s, 0.0), WAIT_MAX_S))
            self._log_if_stopping()
            await self._poll_for_cancel()

    async def _collect(self, invocation: Invocation) -> Invocation:
        def withdraw() -> None:
            if self.claim.cancelled:
                invocation.withdraw(lambda: EndAttempt(states.cancelled()))
            invocation.expire_if_overdue()

        if not invocation.finished:
            await self.lanes.interrupt(invocation, withdraw)
        self._forget(invocation)
        if isinstance(outcome := invocation.outcome, EndAttempt):
            outcome.call, outcome.step = invocation.observation.call, invocation.observation.step
        elif outcome is not None and not isinstance(outcome, ClaimLost):
            raise outcome
        return invocation

    def _forget(self, invocation: Invocation) -> None:
        job = self.claim.job
        self.running.remove(invocation)
        self.lanes.collect(invocation)
        with self.claim.guard:
            if abandoned := not invocation.finished:
                job.abandoned.add(invocation)
        if abandoned:
            log.warning(
                "job.abandoned name=%s id=%s hung_calls=%d",
                job.name,
                self.claim.run.id,
                len(job.abandoned),
                extra=log_fields(invocation.observation.call),
            )

    def _log_if_stopping(self) -> None:
        claim, now = self.claim, self.lanes.clock()
        if claim.job.stopping.is_set() and now >= self._log_at:
            self._log_at = now + STOPPING_LOG_S[1]
            log.warning(
                "job.delays_shutdown name=%s id=%s hint=its function is still running, or waiting for the store to save a step",
                claim.job.name, claim.run.id, extra=log_fields(call_of(claim.run, claim.run.current)),
            )  # fmt: skip
        elif claim.job.stopping.is_set() and self._log_at == math.inf:
            self._log_at = now + STOPPING_LOG_S[0]

    async def _poll_for_cancel(self) -> None:
        claim, now = self.claim, self.lanes.clock()
        if claim.writes != self._writes or claim.settled:
            self._writes, self._heard_at = claim.writes, now
        elif now - self._heard_at >= max(CANCEL_POLL_S, claim.worker.controls_age_s):
            self._heard_at = now
            with contextlib.suppress(CoordinationError):
                await claim.is_current(claim.storage)


@contextlib.asynccontextmanager
async def supervising(claim: Claim, *, loop: bool) -> AsyncIterator[AttemptSupervisor]:
    """If the block is left while invocations are running, they end as if the process had been killed."""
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
        supervisor.lanes.stop()
        if not closing:
            await supervisor.lanes.join()
