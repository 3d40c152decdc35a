"""Observers of jobs and schedules, and the log filter that names the current run.

Unlike the listeners of electors, observers are called on the job's own thread or task, because a span or a Sentry scope has to be
active where the user's code runs.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import re
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Literal

from tenure.core.errors import UsageError
from tenure.core.runtime.forks import PerProcess

__all__ = [
    "JobCall",
    "JobCallResult",
    "JobFailure",
    "JobLogFilter",
    "JobObserver",
    "add_job_observer",
    "remove_job_observer",
]

log = logging.getLogger(__name__)

CallKind = Literal["attempt", "step", "each", "on_error"]
CallOutcome = Literal["done", "failed", "timeout", "in_doubt", "postponed", "cancelled", "interrupted"]

LOG_FIELDS: Final = ("tenure_job", "tenure_run_id", "tenure_item", "tenure_attempt", "tenure_step")
# This attribute is true on a log record about a failure that the observers have received too.
FAILURE_FIELD: Final = "tenure_failure"
_TRACEPARENT: Final = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")


@dataclass(frozen=True, eq=False)
class JobCall:
    """One call of your code. All events of a call carry the same object, so it can be the key of a ``WeakKeyDictionary``.

    Attributes:
        kind: ``"attempt"`` for the job's function, which a loop calls for each item; ``"step"``; ``"each"``; or ``"on_error"``.
        job: the name of the job or schedule.
        run_id, attempt: as ``run.id`` and ``run.attempt``.
        item: the item of a loop as a string, and otherwise None.
        step: the name of a step, and otherwise None.
        traceparent: the W3C trace context in which the run was submitted, if an observer supplied one.
    """

    kind: CallKind
    job: str
    run_id: str
    item: str | None
    attempt: int
    step: str | None = None
    traceparent: str | None = None


@dataclass(frozen=True, slots=True)
class JobCallResult:
    """How a call has ended.

    Attributes:
        outcome: ``"done"``, ``"failed"``, ``"timeout"``, ``"in_doubt"`` or ``"cancelled"``; ``"postponed"`` if it continues later
            without having failed; ``"interrupted"`` if this worker has lost the run.
        error: the exception, if it has failed or timed out.
    """

    call: JobCall
    outcome: CallOutcome
    seconds: float
    error: BaseException | None = None


@dataclass(frozen=True, slots=True)
class JobFailure:
    """A failed attempt. The job's ``on_error`` receives the same ``error``.

    Attributes:
        call: the call that has failed. If the attempt failed outside your code, no other event mentions this call.
        step: the step in which it has failed, or None.
        state: what becomes of the run: ``"waiting"`` for a retry, ``"failed"`` or ``"in_doubt"``.
    """

    call: JobCall
    step: str | None
    error: BaseException
    state: str


class JobObserver:
    """Subclass this, override the methods that you need, and pass an instance to ``add_job_observer``.

    The methods are called on the threads and in the event loops that execute runs, so they must be thread-safe and must not block.
    An exception in one does not affect the run. The first exception of each method is logged.
    """

    def traceparent(self) -> str | None:
        """Called when a run is submitted. Return a W3C ``traceparent`` header to store it with the run."""
        return None

    def around_call(self, call: JobCall) -> AbstractContextManager[object]:
        """Return a context manager that surrounds the call on its thread or task. It does not see the call's exception."""
        return contextlib.nullcontext()

    def on_call_ended(self, result: JobCallResult) -> None:
        """Called once for each call. If the call is given up, as at a timeout, this happens on another thread while it still runs."""

    def on_job_failure(self, failure: JobFailure) -> None:
        """Called once for each failed attempt, before the failure is saved."""


class GuardedObserver:
    """Calls an observer, and keeps its exceptions away from the run."""

    def __init__(self, observer: JobObserver) -> None:
        self.observer = observer
        self._logged: set[str] = set()

    def call(self, method: str, *args: object) -> Any:
        return self._guarded(method, lambda: getattr(self.observer, method)(*args))

    def enter(self, call: JobCall, stack: contextlib.ExitStack) -> None:
        def enter() -> None:
            manager = self.observer.around_call(call)
            manager.__enter__()
            stack.callback(self._guarded, "around_call", lambda: manager.__exit__(None, None, None))

        self._guarded("around_call", enter)

    def _guarded(self, method: str, function: Callable[[], object]) -> Any:
        try:
            return function()
        except KeyboardInterrupt:
            raise
        except BaseException:
            # A broken observer would otherwise log a traceback for every item of a loop.
            if method not in self._logged:
                self._logged.add(method)
                name = type(self.observer).__name__
                log.exception("job.observer_failed observer=%s method=%s", name, method, extra=log_fields())
            return None


_observers: Final[list[GuardedObserver]] = []
_changing: Final = PerProcess(threading.Lock)
current_call: Final[ContextVar[JobCall | None]] = ContextVar("tenure_job_call", default=None)


def add_job_observer(observer: JobObserver) -> None:
    """Let an observer follow all jobs and schedules of this process. Adding it again changes nothing.

    Raises:
        UsageError: it is not a ``JobObserver``, or one of its methods is a coroutine function.
    """
    if not isinstance(observer, JobObserver):
        raise UsageError(
            f"observer must be a JobObserver, got {type(observer).__name__}",
            "pass a metrics object, a TracingListener, or an instance of your own subclass",
        )
    for method in vars(JobObserver):
        if inspect.iscoroutinefunction(getattr(observer, method, None)):
            raise UsageError(f"{type(observer).__name__}.{method} is a coroutine function", "write it as def")
    with _changing.get():
        if all(each.observer is not observer for each in _observers):
            _observers.append(GuardedObserver(observer))


def remove_job_observer(observer: JobObserver) -> None:
    """Undo ``add_job_observer``. The observer still hears the end of the calls that are in progress."""
    with _changing.get():
        _observers[:] = [each for each in _observers if each.observer is not observer]


def observers() -> tuple[GuardedObserver, ...]:
    return tuple(_observers)


def submitter_traceparent() -> str | None:
    for each in observers():
        if isinstance(found := each.call("traceparent"), str) and _TRACEPARENT.fullmatch(found):
            return found
    return None


def log_fields(call: JobCall | None = None) -> dict[str, object]:
    """The ``extra`` of a log record about this call, or about the current one."""
    if (call := call or current_call.get()) is None:
        return {}
    values = (call.job, call.run_id, call.item, call.attempt, call.step)
    return {name: value for name, value in zip(LOG_FIELDS, values, strict=True) if value is not None}


class JobLogFilter(logging.Filter):
    """Adds ``tenure_job``, ``tenure_run_id``, ``tenure_item``, ``tenure_attempt`` and ``tenure_step`` to every log record.

    Attach it to a handler, because the filters of a logger do not see the records of its children. It drops no record.

    Args:
        missing: the value of a field that does not apply, as outside a run.
    """

    def __init__(self, missing: object = "-") -> None:
        super().__init__()
        self._missing = missing

    def filter(self, record: logging.LogRecord) -> bool:
        attributes = vars(record)
        # tenure's own records already say which run they are about, and that need not be the current one.
        fields = {} if LOG_FIELDS[0] in attributes else log_fields()
        for name in LOG_FIELDS:
            attributes.setdefault(name, fields.get(name, self._missing))
        return True
