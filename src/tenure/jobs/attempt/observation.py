"""Notifies job observers about an invocation and its steps."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextvars import Token
from dataclasses import dataclass, field
from typing import Final

from tenure.jobs.attempt.claim import EndAttempt
from tenure.jobs.model.errors import Cancel
from tenure.observe.jobs import CallOutcome, GuardedObserver, JobCall, JobCallResult, current_call, observers

_OUTCOMES: Final[dict[str, CallOutcome]] = {
    "marked_in_doubt": "in_doubt",
    "cancelled": "cancelled",
    "gave_up": "cancelled",
}


@dataclass(slots=True)
class _CallScope:
    """Sets ``current_call`` and enters the observers' context managers for the duration of a call.

    This is a class because user exceptions propagate through it, and ``contextlib.contextmanager`` fails on exceptions
    that are frozen dataclasses.
    """

    call: JobCall
    observers: tuple[GuardedObserver, ...]
    ended: Callable[[JobCall, BaseException | None], None] | None
    _token: Token[JobCall | None] = field(init=False)
    _entered: contextlib.ExitStack = field(init=False)

    def __enter__(self) -> None:
        self._token = current_call.set(self.call)
        if self.observers:
            self._entered = contextlib.ExitStack()
            for each in self.observers:
                each.enter(self.call, self._entered)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self.observers:
            self._entered.close()
        # ``reset`` raises ValueError when the garbage collector closes the coroutine from a different context.
        with contextlib.suppress(ValueError):
            current_call.reset(self._token)
        if self.ended is not None:
            self.ended(self.call, error)


class Observation:
    """Reports the start and end of one invocation and its steps to the observers.

    ``end`` is thread-safe. The other methods must be called on the invocation's own thread or task.

    Attributes:
        step: the name of the step that is in progress or that ended the invocation.
    """

    def __init__(self, call: JobCall, clock: Callable[[], float]) -> None:
        self.call = call
        self._clock = clock
        self.step: str | None = None
        self._observers = observers()
        self._ended = False
        # Start times of the calls in progress. The thread that pops an entry reports its end, so each is reported once.
        self._open = {call: clock()} if self._observers else {}

    def around_call(self) -> _CallScope:
        return _CallScope(self.call, () if self._ended else self._observers, None)

    def around_step(self, name: str) -> _CallScope:
        outer = self.call
        call = JobCall("step", outer.job, outer.run_id, outer.attempt, name, outer.traceparent)
        if self._ended:
            return _CallScope(call, (), None)
        self.step = name
        if self._observers:
            self._open[call] = self._clock()
        return _CallScope(call, self._observers, self._step_ended)

    def _step_ended(self, call: JobCall, error: BaseException | None) -> None:
        self._report(call, error)
        if error is None and not self._ended:
            self.step = None

    def end(self, outcome: BaseException | None) -> None:
        """Report the end of the invocation and of any step still in progress. Later calls have no effect."""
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
    if isinstance(ending, Cancel):
        return "cancelled", None
    if not isinstance(ending, EndAttempt):
        return ("failed", ending) if isinstance(ending, (Exception, SystemExit)) else ("interrupted", None)
    if (error := ending.exception) is not None:
        return "timeout" if ending.timed_out else "failed", error
    return _OUTCOMES.get(ending.transition.event, "postponed"), None
