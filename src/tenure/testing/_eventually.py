"""Polls for a condition, so that tests do not need fixed sleeps."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

POLL_S: Final = 0.005


def eventually(predicate: Callable[[], object], within_s: float = 5.0, what: str = "") -> None:
    """Call ``predicate()`` every few milliseconds, and return as soon as it is true.

    Args:
        predicate: the condition to wait for. It is called on this thread.
        within_s: the timeout, in seconds of real time.
        what: a description of the condition, for the error message.

    Raises:
        AssertionError: the condition did not become true within ``within_s`` seconds.

    >>> eventually(lambda: 1 + 1 == 2, within_s=1)
    """
    deadline = time.monotonic() + within_s
    while True:
        # Read the clock first, so that the predicate gets another chance if this process is paused after calling it.
        is_in_time = time.monotonic() < deadline
        if predicate():
            return
        if not is_in_time:
            raise AssertionError(f"condition not met within {within_s:g} s: {what or predicate}")
        time.sleep(POLL_S)
