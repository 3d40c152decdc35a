"""One call of the user's code within an attempt: the job's function for a run or an item, ``each``, or ``on_error``.

It works on a private copy of the run, and publishes its progress to the claim. Once it is withdrawn, it can neither write nor begin a
step, so a thread that cannot be stopped is as harmless as a frozen process.
"""

from __future__ import annotations

import contextlib
import contextvars
import copy
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from types import FrameType, TracebackType
from typing import Final

from tenure.core.errors import LossReason
from tenure.electors import context
from tenure.electors.context import AnyLease
from tenure.jobs import states
from tenure.jobs.attempt.claim import Claim, ClaimLost, EndAttempt, check
from tenure.jobs.attempt.observation import Observation
from tenure.jobs.attempt.views import AsyncLeaseView, LeaseView, Viewed, ViewedResource, ViewState
from tenure.jobs.definition import NeverRan
from tenure.jobs.errors import NonRetryableError, NotDone
from tenure.jobs.logs import call_of
from tenure.jobs.records import StoredRun, Work, describe, traceback_of
from tenure.observe.jobs import CallKind

# Besides a step's result, the record needs room for its intents, an error, a traceback and the failed attempts.
SPARE_BYTES: Final = 12_288

Body = Callable[["Invocation"], Awaitable[EndAttempt | None]]
"""Calls the user's code. It returns why the attempt ended early, or None if the work is done, and may raise ClaimLost."""


class Invocation:
    """Create it on the supervisor's thread or task.

    Args:
        timeout: seconds, or None.
        clock: the clock by which its supervisor waits.

    Attributes:
        run: the private copy, whose only work is this call's.
        published: this call's work as the claim has it.
        lease: the view of the claim for the user's code.
        fits: says whether the run's record has room for this state of the work.
        stack: returns the frames in which the call is at the moment, outermost first.
        refusal: the last exception with which a step's ``do`` has said that its call had no effect.
        outcome: how it ended. Any exception other than EndAttempt and ClaimLost stands for a kill.
        finished: the user's code has returned.
        withdrawn: ``outcome`` was decided before that.
        shielded: it is writing, so its task must not be cancelled.
        writes: how many of its writes have been confirmed.
    """

    def __init__(
        self, claim: Claim, work: Work, body: Body, timeout: float | None, clock: Callable[[], float], kind: CallKind
    ) -> None:
        self.claim, self.job, self.storage, self.token = claim, claim.job, claim.storage, claim.token
        self.published = work
        self.run = self._run_with(_copy_of(work))
        self.fits: Callable[[Work], bool] = lambda work: True
        self.stack: Callable[[], list[FrameType]] = list
        self.context = contextvars.copy_context()
        self.observation = Observation(call_of(claim.run, work, kind), clock)
        self.refusal: BaseException | None = None
        self.outcome: BaseException | None = None
        self.finished = self.withdrawn = self.shielded = False
        self.writes = 0
        self._body, self._timeout, self._clock = body, timeout, clock
        self._began = (clock(), self.storage.monotonic())
        self._states: list[ViewState] = []
        self.lease = self._view(claim.lease_state.shown, claim.token, claim)

    def _run_with(self, work: Work) -> StoredRun:
        run = copy.copy(self.claim.run)
        run.work, run.split = [work], None
        return run

    def _view(self, name: str, token: int, viewed: Viewed) -> AnyLease:
        self._states.append(state := ViewState(name, token, [self.claim.lease_state]))
        return (LeaseView if self.storage.blocks else AsyncLeaseView)(self.storage.backend, state, viewed)

    # On the call's own thread or task.

    async def perform(self) -> None:
        """Run the body in ``context``, and keep its outcome."""
        resources = list(self.claim.resources)
        if self.job.each is not None and self._timeout is not None:
            # The loop keeps its resources when it gives up on an item, but that item must not use them any more.
            resources = [self._view(each.name, each.token, ViewedResource(each)) for each in resources]
        # The innermost lease is the claim, except for a schedule, whose function works under the lease of its name.
        for lease in [self.lease, *resources] if self.run.single_attempt else [*resources, self.lease]:
            context.push(lease)
        try:
            self.check_not_withdrawn()
            with self.observation.around_call():
                outcome: BaseException | None = await self._body(self)
        except GeneratorExit:
            raise
        except BaseException as error:
            outcome = error
        self.finish(outcome)

    def finish(self, outcome: BaseException | None) -> None:
        with self.claim.guard:
            if not self.withdrawn and not self.finished:
                self.outcome = outcome
                if outcome is None or isinstance(outcome, EndAttempt):
                    # An item that has finished needs no room, because it is about to leave the record.
                    self._publish(needs_room=outcome is not None)
        if self.outcome is None:
            self.expire_if_overdue()
        with self.claim.guard:
            self.finished = True
        self.job.abandoned.discard(self)
        self._end_views(LossReason.RELEASED, "")
        self.observation.end(self.outcome)

    def check(self) -> None:
        """Raises ClaimLost if this call must not begin anything any more."""
        self.check_not_withdrawn()
        check(self._states[0])

    def check_not_withdrawn(self) -> None:
        if self.withdrawn:
            raise ClaimLost(self.outcome)

    async def save(self) -> None:
        """See ``Claim.save``."""
        with self.claim.guard:
            if not self.withdrawn and not self.finished:
                self._publish(needs_room=True)
            if self.withdrawn or self.finished:
                raise ClaimLost(self.outcome or "the call has ended")
        with self.shield():
            await self.claim.save()
        self.writes += 1
        self.check_not_withdrawn()

    @contextlib.contextmanager
    def shield(self) -> Iterator[None]:
        """Let a write finish although the call is given up. After the block, raise or call ``check_not_withdrawn``.

        Cancelling it would leave the run's version unknown to the other items, or lose what only this call knows.
        """
        self.shielded = True
        try:
            yield
        finally:
            self.shielded = False

    @property
    def given_up(self) -> bool:
        """Whether it has timed out, or its run was cancelled. Any other cancellation of its task stands for a kill."""
        return self.withdrawn and isinstance(self.outcome, EndAttempt)

    def _publish(self, *, needs_room: bool) -> None:
        work = _copy_of(self.run.current)
        if work.progress_at is not None:
            work.progress_at = round(self.storage.now(), 3)
        if self.fits(work) or not needs_room:
            if states.progressed(self.claim.run, self.published, work, self.run):
                self.published = work
        else:
            # The item continues as a run of its own, which has a whole record.
            self.withdrawn, self.outcome = True, EndAttempt(states.handed_back(self._run_with(self.published)))

    def failure(self, error: BaseException) -> EndAttempt:
        """How an exception of the user's code ends the attempt."""
        if isinstance(error, NeverRan):
            return self.rejection(str(error))
        return self._failure(self.run, error)

    def _failure(self, run: StoredRun, error: BaseException) -> EndAttempt:
        storage, text, traceback = self.storage, describe(error), traceback_of(error)
        if isinstance(error, NonRetryableError):
            return EndAttempt(states.rejected(run, text, traceback), error)
        retry_after = error.retry_after if isinstance(error, NotDone) else None
        ended = EndAttempt(
            states.attempt_failed(run, text, storage.now(), self.job.retry, storage.random(), traceback, retry_after),
            error,
        )
        ended.refused, ended.retry_after = error is self.refusal or isinstance(error, NotDone), retry_after
        return ended

    def rejection(self, message: str) -> EndAttempt:
        return EndAttempt(states.rejected(self.run, message))

    # On any thread.

    def age(self) -> float:
        """Both clocks count, so that a test can also cause a timeout by moving the coordinator's."""
        return max(self._clock() - self._began[0], self.storage.monotonic() - self._began[1])

    def time_left(self) -> float:
        return math.inf if self._timeout is None else self._timeout - self.age()

    def expire_if_overdue(self) -> None:
        if self.time_left() <= 0 and not self.withdrawn:
            error = TimeoutError(f"the call took longer than the job's timeout of {self._timeout:g} s")
            add_frames(error, self.stack())
            self.withdraw(lambda: self._timed_out(error))

    def _timed_out(self, error: TimeoutError) -> EndAttempt:
        ended = self._failure(self._run_with(self.published), error)
        ended.timed_out = True
        return ended

    def withdraw(self, outcome: Callable[[], BaseException]) -> None:
        """Decide the outcome now, unless the call has finished."""
        with self.claim.guard:
            if self.finished or self.withdrawn:
                return
            self.withdrawn, self.outcome = True, outcome()
        self._end_views(LossReason.EXPIRED, str(self.outcome))
        self.observation.end(self.outcome)

    def _end_views(self, reason: LossReason, detail: str) -> None:
        for state in self._states:
            # A state that has already ended with the claim keeps that reason.
            state.over()
            state.finish(reason, detail)


def add_frames(error: BaseException, frames: list[FrameType]) -> None:
    """Put these frames, outermost first, in front of the error's traceback."""
    for frame in reversed(frames):
        line = frame.f_lineno or frame.f_code.co_firstlineno
        error.with_traceback(TracebackType(error.__traceback__, frame, frame.f_lasti, line))


def _copy_of(work: Work) -> Work:
    copied = copy.copy(work)
    copied.steps = {name: replace(step, intents=list(step.intents)) for name, step in work.steps.items()}
    return copied
