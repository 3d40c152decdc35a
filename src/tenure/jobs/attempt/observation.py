"""Tells the observers about one invocation and its steps."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextvars import Token
from dataclasses import dataclass, field
from typing import Final

from tenure.jobs.attempt.claim import EndAttempt
from tenure.observe.jobs import CallOutcome, GuardedObserver, JobCall, JobCallResult, current_call, observers

_OUTCOMES: Final[dict[str, CallOutcome]] = {"doubted": "in_doubt", "cancelled": "cancelled"}


@dataclass(slots=True)
class _Surrounding:
    """Makes a call the current one, and enters the observers' context managers.

    The user's exceptions pass through it, and ``contextlib.contextmanager`` would fail on one that is a frozen dataclass.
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
        # The garbage collector closes a coroutine in another context.
        with contextlib.suppress(ValueError):
            current_call.reset(self._token)
        if self.ended is not None:
            self.ended(self.call, error)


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

    def around_call(self) -> _Surrounding:
        return _Surrounding(self.call, () if self._ended else self._observers, None)

    def around_step(self, name: str) -> _Surrounding:
        outer = self.call
        call = JobCall("step", outer.job, outer.run_id, outer.item, outer.attempt, name, outer.traceparent)
        if self._ended:
            return _Surrounding(call, (), None)
        self.step = name
        if self._observers:
            self._open[call] = self._clock()
        return _Surrounding(call, self._observers, self._step_ended)

    def _step_ended(self, call: JobCall, error: BaseException | None) -> None:
        self._report(call, error)
        if error is None and not self._ended:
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
