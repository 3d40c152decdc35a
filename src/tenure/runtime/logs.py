"""Moves log handling off the threads that leases depend on, onto a separate logging thread.

The application's log handlers can block, for example by sending mail or writing to a full pipe. An I/O thread that was
stuck in a handler could neither renew leases nor report a lost lease in time.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import logging
import re
import threading
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Final

from tenure.runtime.errors import OUTAGE
from tenure.runtime.forks import PerProcess
from tenure.runtime.masking import describe, error_text
from tenure.runtime.threads import DaemonThread, SimpleQueue

QUEUED_MAX: Final = 10_000
EXIT_S: Final = 1.5
# Limits on log messages about unauthenticated connections. See ``LogThrottle``.
REPEAT_INTERVAL_S: Final = 60.0
DISTINCT_MESSAGES_MAX: Final = 256
# The parts of a traceback that Python writes itself.
_FRAME: Final = re.compile(
    r'[ |]+File "|\n(The above exception|During handling)| +\+| +\| (Exception Group )?Traceback'
)


class _LoggingThreadState(threading.local):
    must_not_block = False


_thread_state = _LoggingThreadState()
_warned: Final[PerProcess[set[str]]] = PerProcess(set)
_error_observers: Final[list[Callable[[logging.LogRecord], object]]] = []


def log_in_background() -> None:
    """Hand the calling thread's log records to the logging thread from now on, so that handlers cannot block it."""
    _thread_state.must_not_block = True


def emit(log: Callable[[], object]) -> None:
    """Call a function that runs log handlers, on the logging thread if the current thread must not block."""
    if not (_thread_state.must_not_block and _threads.get().submit(log)):
        log()


def add_error_observer(observer: Callable[[logging.LogRecord], object]) -> None:
    """Call ``observer`` with each of tenure's records of level ERROR or higher that its logger's filters pass.

    A handler cannot do this job: ``logging.config`` would remove it, and its presence would keep Python from printing
    warnings in a program that has not configured logging.
    """
    _error_observers.append(observer)


def retry_level(error: BaseException) -> int:
    """Return the level for an error that is retried. The backend warns of an outage once, for all of its users."""
    return logging.INFO if isinstance(error, OUTAGE) else logging.WARNING


class Logger(logging.Logger):
    """Creates a module's log records, and passes them to the standard logger of the same name through ``emit``.

    It is not part of the logger hierarchy. The application configures the standard logger as usual.

    Only the template is trusted. Line breaks in the arguments are escaped, so that they cannot forge a log line, and
    passwords in exceptions are masked.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._target = logging.getLogger(name)

    def isEnabledFor(self, level: int) -> bool:
        # The standard method takes the logging lock, which ``logging.config`` can hold for a long time.
        target = self._target
        return not target.disabled and target.manager.disable < level >= target.getEffectiveLevel()

    def warning_once(self, template: str, *args: object) -> None:
        """Warn of a standing condition, such as a weak setting, unless this process has used ``template`` before."""
        warned = _warned.get()
        if template not in warned:
            warned.add(template)
            self.warning(template, *args, stacklevel=2)

    def handle(self, record: logging.LogRecord) -> None:
        emit(lambda: self._deliver(_sanitized(record)))

    def _deliver(self, record: logging.LogRecord) -> None:
        self._target.handle(record)
        if _error_observers and record.levelno >= logging.ERROR and self._target.filter(record):
            for observer in _error_observers:
                observer(record)


def _sanitized(record: logging.LogRecord) -> logging.LogRecord:
    # Keep the template, by which error trackers group records.
    if isinstance(record.args, tuple):
        record.args = tuple(map(_safe_argument, record.args))
    if record.exc_info:
        # Formatters use this text instead of formatting the exception again.
        _, error, trace = record.exc_info
        try:
            parts = traceback.format_exception(*record.exc_info)
        except Exception:
            # The exception has a method that raises, such as ``__getattr__``.
            parts = [*traceback.format_tb(trace), "" if error is None else describe(error)]
        record.exc_text = _safe_traceback(parts)
    return record


def _safe_argument(value: object) -> object:
    if isinstance(value, (int, float, Stack)):
        return value
    try:
        text = str(value)
    except (Exception, SystemExit):
        return type(value).__name__
    safe = error_text(text, None) if isinstance(value, BaseException) else text
    if not safe.isprintable():
        safe = "".join(each if each.isprintable() else repr(each)[1:-1] for each in safe)
    return value if safe == text else safe


def _safe_traceback(parts: list[str]) -> str:
    """Mask each exception's message and notes, and indent all but their first line. Frames stay as they are."""
    text = ""
    for is_frame, group in itertools.groupby(parts, lambda part: bool(_FRAME.match(part))):
        if is_frame:
            text += "".join(group)
        else:
            lines = error_text("".join(group), None).splitlines()
            text += "\n  ".join(str(_safe_argument(line)) for line in lines) + "\n"
    return text.rstrip("\n")


class Stack:
    """Formats a stack when the log record is handled, because the I/O thread must not wait for source files."""

    def __init__(self, frames: list[FrameType]) -> None:
        self._places = [(each.f_code.co_filename, each.f_lineno, each.f_code.co_name, None) for each in frames]

    def __str__(self) -> str:
        return "Stack (most recent call last):\n" + "".join(traceback.format_list(self._places)).rstrip()


class LogThrottle:
    """Allows each message once per ``REPEAT_INTERVAL_S``, up to ``DISTINCT_MESSAGES_MAX`` messages per interval."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._logged: dict[tuple[str, ...], float] = {}

    def should_log(self, message: tuple[str, ...]) -> bool:
        """Return whether to log this message now."""
        now = self._clock()
        while self._logged and now - next(iter(self._logged.values())) >= REPEAT_INTERVAL_S:
            del self._logged[next(iter(self._logged))]
        if message in self._logged or len(self._logged) >= DISTINCT_MESSAGES_MAX:
            return False
        self._logged[message] = now
        return True


logger = Logger(__name__)


class BackgroundThread:
    """Runs calls in order on a separate thread, without blocking the submitter.

    The thread starts with the first call, and exits after ``finish``.

    Args:
        max_queued: the maximum number of queued calls. Further calls are dropped.
        report: called with the number of dropped calls before the next call is accepted.
    """

    def __init__(self, name: str, max_queued: int, report: Callable[[int], object]) -> None:
        self._name = name
        self._max_queued = max_queued
        self._report = report
        self._calls: SimpleQueue[Callable[[], object] | threading.Event] = SimpleQueue()
        self._starting = threading.RLock()
        self._thread: threading.Thread | None = None
        self._dropped = 0

    @property
    def is_running(self) -> bool:
        return self._thread is not None

    def submit(self, call: Callable[[], object]) -> bool:
        """Queue a call, or drop it if the queue is full. Returns False if the thread could not be started."""
        if self._calls.qsize() >= self._max_queued:
            self._dropped += 1
            return True
        dropped, self._dropped = self._dropped, 0
        if dropped:
            self._report(dropped)
        with self._starting:
            if self._thread is None:
                self._thread = DaemonThread(self._name, self._run)
                try:
                    self._thread.start()
                except RuntimeError:
                    self._thread = None
                    return False
            self._calls.put(call)
        return True

    def _run(self) -> None:
        while self._thread is threading.current_thread():
            call = self._calls.get()
            if isinstance(call, threading.Event):
                with self._starting:
                    if self._calls.empty():
                        self._thread = None
                call.set()
                continue
            # There is nowhere to report an exception from here, and the remaining calls must still run.
            with contextlib.suppress(BaseException):
                call()
            # Drop the reference, so that the call's objects are not kept alive while the thread is idle.
            del call

    def finish(self, limit_s: float) -> bool:
        """Wait up to ``limit_s`` seconds for all queued calls to run, and return whether they did."""
        reached = threading.Event()
        with self._starting:
            thread = self._thread
            if thread is None:
                return True
            self._calls.put(reached)
        if reached.wait(limit_s) and self._thread is not thread:
            thread.join()
        return reached.is_set()


def _new_thread() -> BackgroundThread:
    hint = "the application's log handlers are too slow to keep up"
    return BackgroundThread(
        "tenure-log", QUEUED_MAX, lambda count: logger.warning("log.dropped records=%d hint=%s", count, hint)
    )


_threads: Final = PerProcess(_new_thread)


def after_queued(callback: Callable[[], object]) -> bool:
    """Call ``callback`` once the queued log records have been handled. Return False if it was called at once.

    Otherwise it is called on the logging thread, or never if the queue is full.
    """
    thread = _threads.get()
    if thread.is_running and thread.submit(callback):
        return True
    callback()
    return False


def flush(limit_s: float = EXIT_S) -> bool:
    """Wait up to ``limit_s`` seconds for all queued log records to be handled, and return whether they were."""
    return _threads.get().finish(limit_s)


atexit.register(flush)
