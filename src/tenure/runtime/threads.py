"""The threads that tenure starts, which leave signals to the application's threads.

The kernel delivers a signal to any thread that does not block it. An application that blocks SIGTERM during a critical
section, as Celery's workers do, would therefore be killed there through one of tenure's threads.
"""

from __future__ import annotations

import signal
import threading

# gevent replaces the class in ``queue`` with one that fails between threads, even if it leaves threads unpatched.
from _queue import SimpleQueue as SimpleQueue

# The wrapper in ``signal`` converts each mask to enum members, which takes far longer than the system call.
from _signal import pthread_sigmask  # type: ignore[import-not-found]
from collections.abc import Callable, Set
from typing import Final, TypeVar

T = TypeVar("T")

# These go to the thread that caused them. If they were blocked, a crash would bypass handlers such as ``faulthandler``.
_FAULTS: Final = {
    signal.SIGABRT,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGSEGV,
    signal.SIGSYS,
    signal.SIGTRAP,
}
_ASYNCHRONOUS: Final = signal.valid_signals() - _FAULTS


class DaemonThread(threading.Thread):
    """Runs ``target`` with asynchronous signals blocked. Use ``call_user_code`` to run the application's code on it."""

    def __init__(self, name: str, target: Callable[..., object], *args: object) -> None:
        super().__init__(name=name, target=target, args=args, daemon=True)
        self.blocked_by_tenure = (_ASYNCHRONOUS - pthread_sigmask(signal.SIG_BLOCK, ())) | _blocked_by_tenure()

    def start(self) -> None:
        # The thread inherits the mask. If it set the mask itself, a signal could arrive first.
        _call_with_mask(signal.SIG_BLOCK, _ASYNCHRONOUS, super().start)


def call_user_code(function: Callable[..., T], *args: object) -> T:
    """Call a function with the application's signal mask, which the threads and processes that it starts inherit."""
    return _call_with_mask(signal.SIG_UNBLOCK, _blocked_by_tenure(), function, *args)


def _blocked_by_tenure() -> Set[int]:
    thread = threading.current_thread()
    return thread.blocked_by_tenure if isinstance(thread, DaemonThread) else frozenset()


def _call_with_mask(how: int, signals: Set[int], function: Callable[..., T], *args: object) -> T:
    # Read the mask separately, because the call that changes it also runs signal handlers, which may raise.
    mask = pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        pthread_sigmask(how, signals)
        return function(*args)
    finally:
        pthread_sigmask(signal.SIG_SETMASK, mask)
