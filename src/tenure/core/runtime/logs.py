"""Keeps log handlers from blocking the threads that leases depend on: a separate thread calls the handlers for them.

Handlers belong to the program. One may send mail, or write to a pipe that nobody reads. An I/O thread that waited for a handler
could not renew leases, or report a lost lease in time (I8).
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import queue
import threading
from collections.abc import Callable
from typing import Final

from tenure.core.runtime.forks import PerProcess

logger = logging.getLogger(__name__)

QUEUED_MAX: Final = 10_000
EXIT_S: Final = 1.5
_OURS: Final = frozenset(("cluster", "tenure", "pysyncobj", "asyncio"))


class _LoggingThreadState(threading.local):
    hurries = False


_here = _LoggingThreadState()


def log_in_background() -> None:
    """Let no log handler block the calling thread from now on."""
    _here.hurries = True
    patch_loggers()


def patch_loggers() -> None:
    """Do the same for loggers of modules that were imported since."""
    for name, found in list(logging.root.manager.loggerDict.items()):
        if isinstance(found, logging.Logger) and name.partition(".")[0] in _OURS and _goes_on not in found.filters:
            # First, because the program's own filters may block, too, and would see each record twice.
            found.filters.insert(0, _goes_on)
            found.isEnabledFor = _enabled(found)  # type: ignore[assignment, method-assign]


def _enabled(found: logging.Logger) -> Callable[[int], bool]:
    """Return an ``isEnabledFor`` that never blocks. The original takes a lock, which ``logging.config`` holds while it makes handlers."""
    plain = found.isEnabledFor

    def enabled(level: int) -> bool:
        if not _here.hurries:
            return plain(level)
        return not found.disabled and found.manager.disable < level >= found.getEffectiveLevel()

    return enabled


def _goes_on(record: logging.LogRecord) -> bool:
    """A logger's filter: return whether the calling thread may call the handlers itself."""
    return not _here.hurries or not _threads.get().submit(lambda: logging.getLogger(record.name).handle(record))


class BackgroundThread:
    """Runs calls in order on a thread of its own, which starts with the first call and ends with ``finish``. Callers never wait.

    Args:
        most: this many calls may wait. Further ones are dropped.
        report: called with the number of dropped calls before the next one is accepted.
    """

    def __init__(self, name: str, most: int, report: Callable[[int], object]) -> None:
        self._name = name
        self._most = most
        self._report = report
        self._calls: queue.SimpleQueue[Callable[[], object] | threading.Event] = queue.SimpleQueue()
        self._starting = threading.RLock()
        self._thread: threading.Thread | None = None
        self._dropped = 0

    def submit(self, call: Callable[[], object]) -> bool:
        """Queue or drop a call, whose errors are ignored. Returns False if the system refuses a thread."""
        if self._calls.qsize() >= self._most:
            self._dropped += 1
            return True
        dropped, self._dropped = self._dropped, 0
        if dropped:
            self._report(dropped)
        with self._starting:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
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
            # Nobody can handle an error here, and other calls wait.
            with contextlib.suppress(BaseException):
                call()
            # Release the call's objects before the next one comes.
            del call

    def finish(self, limit_s: float) -> bool:
        """Wait until all calls so far have run, for at most ``limit_s`` seconds. Returns whether they have."""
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
    hint = "the log handlers of this program do not keep up"
    return BackgroundThread(
        "tenure-log", QUEUED_MAX, lambda count: logger.warning("log.dropped records=%d hint=%s", count, hint)
    )


_threads: Final = PerProcess(_new_thread)


def flush(limit_s: float = EXIT_S) -> bool:
    """Wait until the handlers have all records so far, for at most ``limit_s`` seconds. Returns whether they have."""
    return _threads.get().finish(limit_s)


atexit.register(flush)
