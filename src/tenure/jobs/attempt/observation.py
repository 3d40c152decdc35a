"""Tells the observers about one invocation and its steps."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Final

from tenure.jobs.attempt.claim import EndAttempt
from tenure.observe.jobs import CallOutcome, JobCall, JobCallResult, current_call, observers

_OUTCOMES: Final[dict[str, CallOutcome]] = {"doubted": "in_doubt", "cancelled": "cancelled"}


class Observation:
    """Any thread may call ``end``. The other methods belong to the invocation's own thread or task.

    Attributes:
        step: the step that is in progress, or that has ended the invocation.
    """

    def __init__(self, call: JobCall, clock: Callable[[], float]) -> None:
        self.call, self._clock = call, clock
        self.step: str | None = None
        self._observers = observers()
        self._ended = False
        # When each call in progress began. Whoever removes a call reports its end.
        self._open = {call: clock()} if self._observers else {}

    @contextlib.contextmanager
    def around(self, call: JobCall) -> Iterator[None]:
        token = current_call.set(call)
        try:
            if self._observers and not self._ended:
                with contextlib.ExitStack() as stack:
                    for each in self._observers:
                        each.enter(call, stack)
                    yield
            else:
                yield
        finally:
            # The garbage collector closes a coroutine in another context.
            with contextlib.suppress(ValueError):
                current_call.reset(token)

    @contextlib.contextmanager
    def around_step(self, name: str) -> Iterator[None]:
        outer = self.call
        call = JobCall("step", outer.job, outer.run_id, outer.item, outer.attempt, name, outer.traceparent)
        if not self._ended:
            self.step = name
            if self._observers:
                self._open[call] = self._clock()
        try:
            with self.around(call):
                yield
        except BaseException as error:
            self._report(call, error)
            raise
        self._report(call, None)
        if not self._ended:
            self.step = None

    def end(self, outcome: BaseException | None) -> None:
        """Report the end of the invocation, and of a step that is still in progress. Only the first outcome counts."""
        self._ended = True
        for call in reversed(self._open.copy()):
            self._report(call, outcome)

    def _report(self, call: JobCall, ending: BaseException | None) -> None:
        if (began := self._open.pop(call, None)) is not None:
            outcome, error = _outcome_of(ending)
            result = JobCallResult(call, outcome, self._clock() - began, error)
            for each in self._observers:
                each.call("on_call_ended", result)


def _outcome_of(ending: BaseException | None) -> tuple[CallOutcome, BaseException | None]:
    if ending is None:
        return "done", None
    if not isinstance(ending, EndAttempt):
        return ("failed", ending) if isinstance(ending, (Exception, SystemExit)) else ("interrupted", None)
    if (error := ending.exception) is not None:
        return "timeout" if ending.timed_out else "failed", error
    return _OUTCOMES.get(ending.transition.event, "postponed"), None
