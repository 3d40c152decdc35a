"""Tells the manual clock of a user's test about the work that tenure hands to threads and event loops.

The clock waits for that work before it moves on. Outside such a test, nobody listens. See ``testing/_handoffs.py``.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Final, Protocol


class TrackedCall(Protocol):
    """One call of the user's code."""

    @property
    def is_caller(self) -> bool:
        """Whether the calling code is the function itself, and not a thread or task that it has started."""

    def silence(self, now: float) -> float:
        """Return which fraction of the time until it has to return, or give a sign of life, it has used up."""


class CallTracker(Protocol):
    """Follows the calls of the user's code. ``loop`` is the event loop that runs or awaits a call. Thread-safe."""

    def serves(self, loop: asyncio.AbstractEventLoop) -> None:
        """Note that a leader, latch or supervisor has been started on this loop."""

    def began(self, call: TrackedCall, loop: asyncio.AbstractEventLoop | None, *, holds_clock: bool = True) -> None:
        """Note a new call. Without ``holds_clock``, the clock waits for it only to keep it from timing out."""

    def ended(self, call: TrackedCall) -> None: ...


class _ThisThread(threading.local):
    on_wake: Callable[[asyncio.AbstractEventLoop], object] | None = None


this_thread: Final = _ThisThread()


def wake_loop(loop: asyncio.AbstractEventLoop, work: Callable[..., object], *args: object) -> None:
    """Like ``loop.call_soon_threadsafe``, for a callback that the I/O thread of a backend may send."""
    loop.call_soon_threadsafe(work, *args)
    if (on_wake := this_thread.on_wake) is not None:
        on_wake(loop)
