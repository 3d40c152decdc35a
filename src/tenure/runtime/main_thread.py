"""Runs callbacks when the main thread ends, while thread pools and process pools still work.

``atexit`` handlers run too late for finishing background work, because Python has shut those pools down by then.
"""

from __future__ import annotations

import importlib
import threading
from collections.abc import Callable
from typing import Final

from tenure.runtime.errors import UsageError
from tenure.runtime.forks import PerProcess

_callbacks: Final[PerProcess[list[Callable[[], object]]]] = PerProcess(list)


def when_main_thread_ends(callback: Callable[[], object]) -> None:
    """Register ``callback`` in this process, unless it is already registered. Callbacks run in registration order.

    Raises UsageError if the main thread has already ended.
    """
    try:
        # These modules register their exit handlers on import, and the handler that is registered last runs first.
        importlib.import_module("concurrent.futures.thread")
        importlib.import_module("concurrent.futures.process")
        vars(threading)["_register_atexit"](_run_callbacks)
    except RuntimeError:
        raise UsageError(
            "background work cannot start, because the main thread has ended and Python is shutting down",
            "keep the main thread running, for example by calling join() on this thread",
        ) from None
    if callback not in (callbacks := _callbacks.get()):
        callbacks.append(callback)


def _run_callbacks() -> None:
    while callbacks := _callbacks.get():
        callbacks.pop(0)()
