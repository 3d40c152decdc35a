"""The ``stop`` that an endless function receives, for blocking functions and for coroutines.

Both kinds add two things to a plain event. When the function checks it or waits for it, that is a sign of life. And
they read the lease's clock, because after a freeze the function may wake up before the thread that would set them.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Iterator
from typing import Final

from tenure.electors.leadership.calls import EndlessCall
from tenure.electors.runs.cancellation import call_loop

# How often a wait reads the manual clock of a user's test.
MANUAL_CLOCK_POLL_S: Final = 0.005


class AsyncStopEvent:
    """Tells an ``async def`` function without ``pause`` that it has to return.

    tenure passes one to the function, and sets it at a handover, when the lease is lost, and when the function has
    ended. It works like ``threading.Event``, except that ``wait`` is awaited. To call such a function in a test, create
    one yourself.

    >>> import asyncio, tenure
    >>> stop = tenure.aio.StopEvent()
    >>> asyncio.run(stop.wait(0.01))
    False
    >>> stop.set()
    >>> stop.is_set(), asyncio.run(stop.wait())
    (True, True)
    """

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[asyncio.Future[None]] = []

    def set(self) -> None:
        """Set the event, and wake up every task that waits for it. Thread-safe."""
        self._is_set = True
        for waiter in self._waiters.copy():
            # Unlike ``set_result``, this may be repeated.
            call_loop(waiter.get_loop(), waiter.cancel)

    def is_set(self) -> bool:
        """Return whether the function has to return. Thread-safe, so the function's threads may call this too."""
        return self._is_set

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait until the event is set, and return whether it is. Use this instead of ``asyncio.sleep``.

        Args:
            timeout: the longest wait, in seconds. By default there is no limit.
        """
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            # This always lets other tasks run, so that a loop that ignores the result cannot block the event loop.
            await asyncio.wait({waiter}, timeout=0 if self._is_set else timeout)
        finally:
            self._waiters.remove(waiter)
        return self._is_set


class CoroutineStop(AsyncStopEvent):
    """The ``stop`` of one call of a coroutine function."""

    def __init__(self, call: EndlessCall) -> None:
        super().__init__()
        self._call = call

    def is_set(self) -> bool:
        self._call.show_life()
        return super().is_set() or self._call.lease.lost.is_set()

    async def wait(self, timeout: float | None = None) -> bool:
        limit_s = 0 if self.is_set() else timeout
        self._call.show_life(math.inf)
        try:
            for part_s in _parts_of_wait(self._call, limit_s):
                if await super().wait(part_s):
                    break
        finally:
            self._call.show_life()
        return self.is_set()


class ThreadStop(threading.Event):
    """The ``stop`` of one call of a blocking function."""

    def __init__(self, call: EndlessCall) -> None:
        super().__init__()
        self._call = call

    def is_set(self) -> bool:
        self._call.show_life()
        return super().is_set() or self._call.lease.lost.is_set()

    def wait(self, timeout: float | None = None) -> bool:
        if not self.is_set():
            self._call.show_life(math.inf)
            for part_s in _parts_of_wait(self._call, timeout):
                if super().wait(part_s):
                    break
        return self.is_set()


def _parts_of_wait(call: EndlessCall, timeout: float | None) -> Iterator[float | None]:
    """Yield the waits in real time that make up one ``stop.wait``, which is ordinarily just ``timeout``.

    In a user's test, the wait also ends when the manual clock has advanced by that much.
    """
    if timeout is None or not call.lease._backend.has_manual_clock:
        yield timeout
        return
    until = call.clock() + timeout
    left_s = timeout
    while left_s > MANUAL_CLOCK_POLL_S and call.clock() < until:
        yield MANUAL_CLOCK_POLL_S
        left_s -= MANUAL_CLOCK_POLL_S
    yield min(left_s, MANUAL_CLOCK_POLL_S)
