"""Starts the calls of user code in one attempt, and abandons them when they time out or the run is cancelled."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Coroutine
from typing import Any, Final

from tenure.jobs.attempt import hanging
from tenure.jobs.attempt.calls import error_handler
from tenure.jobs.attempt.claim import Claim, ClaimLost, ClaimStage, EndAttempt, discard
from tenure.jobs.attempt.invocation import Body, Invocation
from tenure.jobs.attempt.runners import UNWIND_S, Runner, UserCall
from tenure.jobs.model import states
from tenure.jobs.model.logs import call_of, limited
from tenure.jobs.model.records import Work
from tenure.observe.jobs import CallKind, JobFailure, log_fields, observers
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError

logger = logs.Logger(__name__)

# How long a call may continue after its run is cancelled, so that a short step can finish and report its result.
CANCEL_GRACE_S: Final = 0.5
# A run that makes no writes is polled at most this often, in case the notification of its cancellation was lost.
CANCEL_POLL_S: Final = 2.0
WAIT_MAX_S: Final = 1.0
# During shutdown, a worker logs which run it is waiting for. These are the initial delay and the repeat interval.
# Only the repetitions are warnings.
STOPPING_LOG_S: Final = (2.0, 20.0)
ON_ERROR_TIMEOUT_S: Final = 60.0


class Crashed(BaseException):
    """Carries an exception that is treated like a crash, such as KeyboardInterrupt, which would stop the I/O thread."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(repr(error))
        self.error = error


async def wait_for(event: asyncio.Event, seconds: float) -> None:
    """Wait until the event is set or ``seconds`` have passed, and then clear it."""
    if not event.is_set():
        timer = asyncio.get_running_loop().call_later(seconds, event.set)
        try:
            await event.wait()
        finally:
            timer.cancel()
    event.clear()


class _Started:
    """A call that was passed to a runner. ``returned`` is set, on the I/O thread, once the runner is free again."""

    def __init__(
        self, claim: Claim, work: Callable[[], Coroutine[Any, Any, None]], then: Callable[[], object] = lambda: None
    ) -> None:
        self.returned = False
        self.changed = claim.changed
        post = claim.storage.backend.loop.post

        def returned() -> None:
            post(self._note)
            then()

        self.call = UserCall(work, returned)

    def _note(self) -> None:
        self.returned = True
        self.changed.set()
        # These two refer to each other, and most of the attempt, so do not leave them to the garbage collector.
        del self.call


class CallMonitor:
    """Starts and monitors the calls of user code in one attempt, one at a time. Runs on the I/O thread."""

    def __init__(self, claim: Claim, runner: Runner) -> None:
        self.claim = claim
        self.runner = runner
        self._clock = asyncio.get_running_loop().time
        self._give_up_at = self._log_at = math.inf
        self._log_level = logging.INFO
        self._writes = claim.writes
        self._checked_at = self._clock()
        self._unsuccessful: list[Invocation] = []
        self._pending: tuple[Invocation, _Started, UserCall | None] | None = None

    def close(self) -> None:
        """Let go of the exceptions of the attempt's calls, and withdraw one whose outcome was never awaited."""
        if self._pending is not None:
            invocation, _, call = self._pending
            invocation.withdraw(lambda: ClaimLost("its attempt was interrupted"))
            if call is not None:
                self.runner.cancel(call, lambda: False)
        while self._unsuccessful:
            discard(self._unsuccessful.pop().outcome)

    def start(
        self,
        work: Work,
        body: Body,
        kind: CallKind = "attempt",
        succeeded: Callable[[], object] = lambda: None,
    ) -> None:
        """Start a call, whose ``outcome`` must then be awaited. Only this method may be called on another thread.

        ``succeeded`` is called by the runner, once that is free again.
        """
        claim = self.claim
        claim.note_start()
        timeout = claim.job.options.timeout
        if timeout is None and kind == "on_error":
            timeout = ON_ERROR_TIMEOUT_S
        invocation = Invocation(claim, work, body, timeout, self.runner.clock, kind)

        def report_success() -> None:
            if invocation.finished and invocation.outcome is None:
                succeeded()

        started = _Started(claim, invocation.perform, report_success)
        invocation.stack = started.call.stack
        self._unsuccessful.append(invocation)
        self._pending = invocation, started, started.call
        try:
            self.runner.start_tracked(started.call, claim.storage.backend.call_tracker)
        except RuntimeError as error:
            # Failing the attempt makes the lack of threads visible, and retries it after a backoff.
            invocation.finish(invocation.failure(error))
            self._pending = invocation, started, None

    async def outcome(self) -> EndAttempt | None:
        """Wait for the call that was started, and return why it ended early, if it did.

        Raises ClaimLost, CoordinationError, or Crashed if user code raised an exception such as KeyboardInterrupt.
        """
        assert self._pending is not None
        invocation, started, call = self._pending
        self._pending = None
        if call is None:
            await self._on_runner(invocation.tell_observers, UNWIND_S)
        else:
            await self._watch(invocation, started, call)
        if isinstance(outcome := invocation.outcome, EndAttempt):
            outcome.call = invocation.observation.call
            outcome.step = invocation.observation.step
        elif outcome is not None:
            raise outcome if isinstance(outcome, (ClaimLost, CoordinationError)) else Crashed(outcome)
        else:
            self._unsuccessful.remove(invocation)
        return outcome

    async def _watch(self, invocation: Invocation, started: _Started, call: UserCall) -> None:
        try:
            while not started.returned and self.runner.alive and (left_s := self._time_left(invocation)) > 0:
                if self.claim.unsaved:
                    with contextlib.suppress(ClaimLost):
                        await self.claim.save(self.claim.storage)
                await self._wait(left_s)
        except BaseException as error:
            # The attempt is treated as if the process had crashed. A coroutine that is being closed must not await.
            invocation.withdraw(lambda: ClaimLost("its attempt was interrupted"))
            waits = not isinstance(error, GeneratorExit) and not self.claim.storage.backend.loop.stopped
            if waits and self.runner.cancel(call, lambda: False):
                await self._until_returned(started, math.inf)
            raise
        if not started.returned and self.runner.alive:
            await self._abandon(invocation, started, call)
        elif not invocation.finished:
            # The task was cancelled before it started, or its event loop was closed.
            invocation.finish(asyncio.CancelledError())
        invocation.stack = list

    def _time_left(self, invocation: Invocation) -> float:
        """Return the seconds until the call must be abandoned."""
        now = self._clock()
        if not self.runner.can_abandon or invocation.finished:
            return math.inf
        if self.claim.cancelled:
            self._give_up_at = min(self._give_up_at, now + CANCEL_GRACE_S)
        if self.claim.is_winding_down() and invocation.hand_back_if_queued():
            return 0.0
        return min(self._give_up_at - now, invocation.time_left())

    async def _abandon(self, invocation: Invocation, started: _Started, call: UserCall) -> None:
        claim = self.claim
        job = self.claim.job
        if claim.cancelled:
            invocation.withdraw(lambda: EndAttempt(states.cancelled()))
        invocation.expire_if_overdue()
        if not invocation.withdrawn:
            # The call has just returned, or has begun to wait for a ``Limit``, which suspends its timeout.
            await self._watch(invocation, started, call)
            return
        await self._on_runner(invocation.tell_observers, UNWIND_S)
        if self.runner.cancel(call, lambda: invocation.shielded):
            await self._until_returned(started, UNWIND_S)
        if started.returned and not invocation.finished:
            invocation.finish(None)
        with claim.guard:
            if hangs := not invocation.finished:
                job.local.abandoned.add(invocation)
        if hangs:
            invocation.limit_waits.release_slots()
            logger.log(
                limited(logging.WARNING, job.io.shared.failures_logged.add(claim.run, "abandoned")),
                "job.abandoned name=%s id=%s hung_calls=%d", job.name, claim.run.id, len(job.local.abandoned),
                extra=log_fields(invocation.observation.call),
            )  # fmt: skip
        if hangs and (not claim.cancelled or job.options.resources_of is not None):
            started.changed = asyncio.Event()
            await hanging.watch(claim, lambda: self._until_returned(started, CANCEL_POLL_S))

    async def _until_returned(self, started: _Started, limit_s: float) -> bool:
        """Wait for at most ``limit_s``, and return whether the call has returned or never will."""
        until = self._clock() + limit_s
        while not started.returned and self.runner.alive and (left_s := until - self._clock()) > 0:
            await wait_for(started.changed, min(left_s, WAIT_MAX_S))
        return started.returned or not self.runner.alive

    async def _wait(self, seconds: float) -> None:
        """Wait for ``claim.changed`` for at most ``seconds``, and watch for a shutdown or a cancellation."""
        await wait_for(self.claim.changed, min(seconds, WAIT_MAX_S))
        self._log_if_stopping()
        await self._poll_for_cancel()

    async def end_early(self, ended: EndAttempt) -> None:
        """Save the outcome. If it is a failure, notify the observers before that, and call ``on_error`` afterwards.

        That way, observers see the exception even if saving fails, and ``on_error`` sees the run in its new state.
        """
        work = self.claim.run.work
        job = self.claim.job
        run = self.claim.run
        exception = ended.exception
        if exception is not None and observers():
            failure = JobFailure(ended.call or call_of(run, work), ended.step, exception, ended.transition.state)
            await self._on_runner(
                lambda: [each.call("on_job_failure", failure) for each in observers()], ON_ERROR_TIMEOUT_S
            )
        await self.claim.end(ended.transition, ended.logged_cause)
        if exception is not None and ended.transition.failure:
            self.claim.worker.listener.failed(job, exception, will_retry=ended.transition.state == "waiting")
        if job.options.on_error is not None and exception is not None:
            await self._call_on_error(work, exception)

    async def _call_on_error(self, work: Work, exception: BaseException) -> None:
        job = self.claim.job
        run = self.claim.run
        self.start(work, error_handler(exception), "on_error")
        with contextlib.suppress(ClaimLost):
            if (failed := await self.outcome()) is not None:
                logger.log(
                    limited(logging.ERROR, job.io.shared.failures_logged.add(run, "on_error", failed.cause)),
                    "job.on_error_failed name=%s id=%s error=%s", job.name, run.id, failed,
                    exc_info=failed.cause, extra=log_fields(failed.call),
                )  # fmt: skip
                self.claim.worker.listener.failed(job, failed.exception or exception, will_retry=False)

    async def _on_runner(self, tell_observers: Callable[[], object], limit_s: float) -> None:
        """Call the observers, if there are any, where they cannot delay the renewal of leases."""

        async def tell() -> None:
            tell_observers()

        if observers():
            started = _Started(self.claim, tell)
            with contextlib.suppress(RuntimeError):
                self.runner.start_tracked(started.call, self.claim.storage.backend.call_tracker)
                await self._until_returned(started, limit_s)

    def _log_if_stopping(self) -> None:
        claim = self.claim
        now = self._clock()
        if claim.job.local.stopping.is_set() and now >= self._log_at:
            self._log_at = now + STOPPING_LOG_S[1]
            logger.log(
                self._log_level,
                "job.delays_shutdown name=%s id=%s hint=its function is still running, or waiting for the backend to "
                "save a step",
                claim.job.name, claim.run.id, extra=log_fields(call_of(claim.run, claim.run.work)),
            )  # fmt: skip
            self._log_level = logging.WARNING
        elif claim.job.local.stopping.is_set() and self._log_at == math.inf:
            self._log_at = now + STOPPING_LOG_S[0]

    async def _poll_for_cancel(self) -> None:
        claim = self.claim
        now = self._clock()
        # This costs one request for each run, so it is less frequent than the single poll for all other commands.
        interval_s = max(CANCEL_POLL_S, 2 * claim.worker.controls_age_s)
        if claim.writes != self._writes or not (self.runner.can_abandon or claim.awaits_cancel):
            self._writes = claim.writes
            self._checked_at = now
        if claim.stage is not ClaimStage.SETTLED and (claim.needs_check or now - self._checked_at >= interval_s):
            self._checked_at = now
            claim.needs_check = False
            with contextlib.suppress(CoordinationError):
                await claim.is_current(claim.storage)
