"""Virtual time, and simulated processes whose event loops can be frozen or killed between any two callbacks."""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import itertools
import random
import traceback
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

START = 1_800_000_000.0
# A process that runs this many callbacks without time advancing is considered to be in an infinite loop.
CALLBACKS_MAX = 200_000


class Handle:
    __slots__ = ("args", "cancelled", "context", "work")

    def __init__(self, work: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context) -> None:
        self.work, self.args, self.context, self.cancelled = work, args, context, False

    def cancel(self) -> None:
        self.cancelled = True


class Timeline:
    """The simulation's event queue and true time, in seconds since it started.

    Attributes:
        crashes: the unhandled exceptions.
        trace: a log of all events. The same seed always produces the same trace.
    """

    def __init__(self, seed: str) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.crashes: list[str] = []
        self.trace: list[str] = []
        self._queue: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = itertools.count()

    def at(self, delay_s: float, work: Callable[..., object], *args: object) -> None:
        heapq.heappush(self._queue, (self.now + delay_s, next(self._order), work, args))

    def step(self) -> None:
        self.now, _, work, args = heapq.heappop(self._queue)
        work(*args)

    def note(self, text: str) -> None:
        self.trace.append(f"{self.now:8.3f} {text}")


class Process:
    """A simulated process, which implements the required parts of an asyncio event loop and of a backend's ``Env``.

    Attributes:
        wall_ahead: the error of its wall clock, in seconds.
        cut_off_until: the process cannot reach the backend until this time.
    """

    def __init__(self, timeline: Timeline, name: str) -> None:
        self.timeline, self.name = timeline, name
        self.random = random.Random(timeline.random.random())
        self.wall_ahead = self.frozen_until = self.cut_off_until = 0.0
        self.dead = False
        self.on_death: list[Callable[[], object]] = []
        self._booted = self.random.uniform(100, 10_000)
        self._rate = self.random.uniform(0.9995, 1.0005)
        self._ready: deque[Handle] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._woken = False
        self._loop: Any = self

    # Faults.

    def freeze(self, seconds: float) -> None:
        self.frozen_until = max(self.frozen_until, self.timeline.now + seconds)

    def kill(self) -> None:
        if not self.dead:
            self.dead = True
            for callback in self.on_death:
                callback()

    def dispose(self) -> None:
        """Cancel the remaining tasks after the simulation, to avoid warnings when they are garbage collected."""
        self.frozen_until, self.on_death = 0.0, []
        while self._ready or self._tasks:
            # A worker kills its process when it completes its shutdown, so revive the process on every pass.
            self.dead = False
            self._run()
            for task in list(self._tasks):
                task.cancel()
        self.dead = True

    # The event loop interface.

    def time(self) -> float:
        return self._booted + self.timeline.now * self._rate

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args, contextvars.copy_context() if context is None else context)
        self._ready.append(handle)
        if not self._woken:
            self._woken = True
            self.timeline.at(0.0, self._run)
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args, contextvars.copy_context() if context is None else context)
        # Without the microsecond, rounding could let a timer fire just before its time.
        self.timeline.at(max(0.0, delay) / self._rate + 1e-6, self._fire, handle)
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    call_soon_threadsafe = call_from_thread = call_soon

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._loop)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self._loop, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        details = "".join(traceback.format_exception(error)) if error else ""
        self.timeline.crashes.append(f"{self.name}: {context['message']}\n{details}")

    def _fire(self, handle: Handle) -> None:
        if not handle.cancelled:
            self._ready.append(handle)
            if not self._woken:
                self._run()

    def _run(self) -> None:
        timeline, ready, self._woken = self.timeline, self._ready, True
        asyncio._set_running_loop(self._loop)
        try:
            for _ in range(CALLBACKS_MAX):
                if not ready or self.dead or timeline.now < self.frozen_until:
                    break
                if not (handle := ready.popleft()).cancelled:
                    handle.context.run(handle.work, *handle.args)
            else:
                raise AssertionError(f"{self.name} is in an endless loop at {timeline.now:.3f}")
        finally:
            asyncio._set_running_loop(None)
        self._woken = bool(ready)
        if ready and not self.dead:
            timeline.at(self.frozen_until - timeline.now + 1e-6, self._run)

    # The ``Env`` interface.

    clock = time

    def wall(self) -> float:
        return START + self.timeline.now + self.wall_ahead

    def entropy(self, size: int) -> bytes:
        return self.random.randbytes(size)

    def prefetch(self, addresses: Iterable[str]) -> None:
        """Do nothing, because the simulation has no DNS."""

    def spawn(self, work: Coroutine[Any, Any, Any], name: str = "") -> asyncio.Task[Any]:
        return self.create_task(work)
