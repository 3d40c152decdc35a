"""Observers for jobs and schedules, and a logging filter that adds the current run to log records.

Unlike election listeners, job observers are called on the job's own thread or task, because a tracing span or Sentry
scope must be active where the job's code runs.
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

from tenure.runtime import logs
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import PerProcess
from tenure.runtime.threads import call_user_code

__all__ = [
    "JobCall",
    "JobCallResult",
    "JobFailure",
    "JobLogFilter",
    "JobObserver",
    "add_job_observer",
    "remove_job_observer",
]

logger = logs.Logger(__name__)

CallKind = Literal["attempt", "step", "on_error"]
CallOutcome = Literal["done", "failed", "timeout", "in_doubt", "postponed", "cancelled", "interrupted"]

LOG_FIELDS: Final = ("tenure_job", "tenure_run_id", "tenure_attempt", "tenure_step")
# This field marks log records about failures that were also reported to observers, so that an integration such as
# Sentry does not report them twice.
FAILURE_FIELD: Final = "tenure_failure"
_TRACEPARENT: Final = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")


@dataclass(frozen=True, eq=False)
class JobCall:
    """Identifies one call of your job code.

    All events for a call receive the same object, so you can use it as a key in a ``WeakKeyDictionary``.

    Attributes:
        kind: ``"attempt"`` for the job's function, ``"step"`` or ``"on_error"``.
        job: the name of the job or schedule.
        run_id, attempt: the values of ``run.id`` and ``run.attempt``.
        step: the name of the step, or None if the call is not a step.
        traceparent: the W3C trace context in which the run was submitted, if an observer supplied one.
    """

    kind: CallKind
    job: str
    run_id: str
    attempt: int
    step: str | None = None
    traceparent: str | None = None


@dataclass(frozen=True, slots=True)
class JobCallResult:
    """The outcome and duration of a call.

    Attributes:
        outcome: ``"done"``, ``"failed"``, ``"timeout"``, ``"in_doubt"``, ``"cancelled"``, ``"postponed"`` (the run did
            not fail and continues later) or ``"interrupted"`` (this worker lost its claim on the run).
        error: the exception, if the call failed or timed out.
    """

    call: JobCall
    outcome: CallOutcome
    seconds: float
    error: BaseException | None = None


@dataclass(frozen=True, slots=True)
class JobFailure:
    """A failed attempt. ``error`` is the same exception that the job's ``on_error`` callback receives.

    Attributes:
        call: the call that failed. If the attempt failed outside your code, this call appears in no other event.
        step: the name of the step that failed, or None.
        state: the run's new state: ``"waiting"`` if it will be retried, ``"failed"`` or ``"in_doubt"``.
    """

    call: JobCall
    step: str | None
    error: BaseException
    state: str


class JobObserver:
    """Base class for job observers. Override the methods that you need, and pass an instance to ``add_job_observer``.

    The methods are called on the threads and event loops that execute runs, so they must be thread-safe and must not
    block. Exceptions that they raise do not affect the run, and only the first one from each method is logged.
    """

    def traceparent(self) -> str | None:
        """Called when a run is submitted. Return a W3C ``traceparent`` header to store it with the run."""
        return None

    def around_call(self, call: JobCall) -> AbstractContextManager[object]:
        """Return a context manager that wraps the call on its own thread or task.

        The call's exception is not passed to the context manager. Use ``on_call_ended`` to receive it.
        """
        return contextlib.nullcontext()

    def on_call_ended(self, result: JobCallResult) -> None:
        """Called once when a call ends.

        If the call is abandoned, for example after a timeout, this is called from another thread while the call may
        still be running.
        """

    def on_job_failure(self, failure: JobFailure) -> None:
        """Called once for each failed attempt, before the failure is saved."""


class GuardedObserver:
    """Wraps an observer so that its exceptions are logged instead of affecting the run."""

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
            return call_user_code(function)
        except KeyboardInterrupt:
            raise
        except BaseException:
            # Log only once per method, or a broken observer would log a traceback for every run.
            if method not in self._logged:
                self._logged.add(method)
                name = type(self.observer).__name__
                logger.exception("job.observer_failed observer=%s method=%s", name, method, extra=log_fields())
            return None


_observers: Final[list[GuardedObserver]] = []
_observers_lock: Final = PerProcess(threading.Lock)
current_call: Final[ContextVar[JobCall | None]] = ContextVar("tenure_job_call", default=None)


def add_job_observer(observer: JobObserver) -> None:
    """Register an observer for all jobs and schedules in this process. Adding it twice has no effect.

    Raises:
        UsageError: ``observer`` is not a ``JobObserver``, or one of its methods is a coroutine function.
    """
    if not isinstance(observer, JobObserver):
        raise UsageError(
            f"observer must be a JobObserver, got {type(observer).__name__}",
            "pass a metrics object, a TracingListener, or an instance of your own subclass",
        )
    for method in vars(JobObserver):
        if inspect.iscoroutinefunction(getattr(observer, method, None)):
            raise UsageError(
                f"{type(observer).__name__}.{method} is a coroutine function, but observers are called synchronously",
                "define it with def instead of async def",
            )
    with _observers_lock.get():
        if all(each.observer is not observer for each in _observers):
            _observers.append(GuardedObserver(observer))


def remove_job_observer(observer: JobObserver) -> None:
    """Unregister an observer. Calls that are already in progress still notify it when they end."""
    with _observers_lock.get():
        _observers[:] = [each for each in _observers if each.observer is not observer]


def observers() -> tuple[GuardedObserver, ...]:
    return tuple(_observers)


def submitter_traceparent() -> str | None:
    for each in observers():
        if isinstance(found := each.call("traceparent"), str) and _TRACEPARENT.fullmatch(found):
            return found
    return None


def log_fields(call: JobCall | None = None) -> dict[str, object]:
    """Return the ``extra`` fields for a log record about ``call``, which defaults to the current call."""
    if (call := call or current_call.get()) is None:
        return {}
    values = (call.job, call.run_id, call.attempt, call.step)
    return {name: value for name, value in zip(LOG_FIELDS, values, strict=True) if value is not None}


class JobLogFilter(logging.Filter):
    """A logging filter that adds the current job run to every log record.

    It sets the attributes ``tenure_job``, ``tenure_run_id``, ``tenure_attempt`` and ``tenure_step``, and never drops a
    record. Attach it to a handler, because a logger's filters do not apply to records from its child loggers.

    Args:
        missing: the value for fields that do not apply, for example outside a run.
    """

    def __init__(self, missing: object = "-") -> None:
        super().__init__()
        self._missing = missing

    def filter(self, record: logging.LogRecord) -> bool:
        attributes = vars(record)
        # tenure's own log records already identify their run, which may differ from the current one.
        fields = {} if LOG_FIELDS[0] in attributes else log_fields()
        for name in LOG_FIELDS:
            attributes.setdefault(name, fields.get(name, self._missing))
        return True
