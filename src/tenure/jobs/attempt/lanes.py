"""Where the user's code runs: on threads that belong to one attempt, in tasks, or in the caller's own thread."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import FrameType
from typing import Any, Final, Protocol

from tenure.core.runtime.env import boot_clock
from tenure.core.runtime.steps import without_loop
from tenure.jobs.attempt.invocation import Invocation

# How long a cancelled task gets to run its ``finally`` blocks, and a thread to close its connections.
UNWIND_S: Final = 1.0

Around = Callable[[], AbstractContextManager[object]]


class Lanes(Protocol):
    """Only ``wake`` may be called from other threads."""

    def clock(self) -> float: ...
    def start(self, invocation: Invocation) -> None: ...
    def wake(self) -> None: ...
    async def wait(self, seconds: float) -> None:
        """Return when an invocation has finished, after ``wake``, or after this long."""

    def collect(self, invocation: Invocation) -> None:
        """Forget an invocation. If it has not finished, its lane is not used again."""

    async def interrupt(self, invocation: Invocation, withdraw: Callable[[], object]) -> None:
        """Call ``withdraw``, and stop the user's code if that is possible."""

    def stop(self) -> None:
        """Let all lanes end, without waiting."""

    async def join(self) -> None:
        """Wait for the lanes to end, except for those whose invocations were abandoned."""


class _LaneThread:
    def __init__(self, name: str, around: Around, finished: Callable[[], object]) -> None:
        self.mailbox: queue.SimpleQueue[Invocation | None] = queue.SimpleQueue()
        self.thread = threading.Thread(target=self._serve, args=(around, finished), name=name, daemon=True)
        self.thread.start()

    def _serve(self, around: Around, finished: Callable[[], object]) -> None:
        with contextlib.ExitStack() as stack:
            # The framework surrounds each call too, so that an error of this kind fails the call.
            with contextlib.suppress(Exception):
                stack.enter_context(around())
            while (invocation := self.mailbox.get()) is not None:
                invocation.context.run(without_loop, invocation.perform())
                finished()


class ThreadLanes:
    """Each attempt has new threads, so a run sees no thread-local state of another."""

    def __init__(self, name: str, around: Around) -> None:
        self._name, self._around = name, around
        self._idle: list[_LaneThread] = []
        self._busy: dict[Invocation, _LaneThread] = {}
        self._woken: queue.SimpleQueue[None] = queue.SimpleQueue()

    def clock(self) -> float:
        return boot_clock()

    def start(self, invocation: Invocation) -> None:
        try:
            lane = self._idle.pop() if self._idle else _LaneThread(self._name, self._around, self.wake)
        except RuntimeError as error:
            # The process cannot start a thread. As a failed attempt, that is shown and retried after a backoff.
            invocation.finish(invocation.failure(error))
            return
        self._busy[invocation] = lane
        invocation.stack = lambda: _stack_of(lane.thread.ident or 0)
        lane.mailbox.put(invocation)

    def wake(self) -> None:
        self._woken.put(None)

    async def wait(self, seconds: float) -> None:
        with contextlib.suppress(queue.Empty):
            self._woken.get(timeout=seconds)

    def collect(self, invocation: Invocation) -> None:
        if (lane := self._busy.pop(invocation, None)) is None:
            return
        if invocation.finished:
            self._idle.append(lane)
        else:
            lane.mailbox.put(None)

    async def interrupt(self, invocation: Invocation, withdraw: Callable[[], object]) -> None:
        withdraw()

    def stop(self) -> None:
        for lane in (*self._idle, *self._busy.values()):
            lane.mailbox.put(None)

    async def join(self) -> None:
        until = self.clock() + UNWIND_S
        while self._idle:
            self._idle.pop().thread.join(max(0.0, until - self.clock()))


class InlineLanes(ThreadLanes):
    """The caller's own thread. A call that hangs cannot be given up, so its timeout takes effect at its next step, or when it returns."""

    def __init__(self, around: Around) -> None:
        super().__init__("", around)
        self._stack = contextlib.ExitStack()
        self._stack.enter_context(around())

    def start(self, invocation: Invocation) -> None:
        invocation.context.run(without_loop, invocation.perform())

    def collect(self, invocation: Invocation) -> None:
        pass

    def stop(self) -> None:
        self._stack.close()


class TaskLanes:
    """A task for each invocation. Create it in the event loop."""

    def __init__(self, name: str) -> None:
        self._name, self._loop = name, asyncio.get_running_loop()
        self._tasks: dict[Invocation, asyncio.Task[None]] = {}
        self._woken = asyncio.Event()

    def clock(self) -> float:
        return self._loop.time()

    def start(self, invocation: Invocation) -> None:
        def finished(task: asyncio.Task[None]) -> None:
            if not invocation.finished:
                # It was cancelled before it began.
                invocation.finish(asyncio.CancelledError())
            self._woken.set()

        task = self._tasks[invocation] = self._loop.create_task(invocation.perform(), name=self._name)
        task.add_done_callback(finished)
        invocation.stack = lambda: _awaited_by(task.get_coro())

    def wake(self) -> None:
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._woken.set)

    async def wait(self, seconds: float) -> None:
        timer = self._loop.call_later(seconds, self._woken.set)
        try:
            await self._woken.wait()
        finally:
            timer.cancel()
        self._woken.clear()

    def collect(self, invocation: Invocation) -> None:
        del self._tasks[invocation]

    async def interrupt(self, invocation: Invocation, withdraw: Callable[[], object]) -> None:
        task = self._tasks[invocation]
        withdraw()
        if not invocation.shielded:
            task.cancel()
        await asyncio.wait({task}, timeout=UNWIND_S)

    def stop(self) -> None:
        for task in self._tasks.values():
            with contextlib.suppress(RuntimeError):
                task.cancel()

    async def join(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks.values())


def _stack_of(thread: int) -> list[FrameType]:
    frames: list[FrameType] = []
    frame = sys._current_frames().get(thread)
    while frame is not None:
        frames.insert(0, frame)
        frame = frame.f_back
    return frames


def _awaited_by(coroutine: Any) -> list[FrameType]:
    frames = []
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        frames.append(frame)
        coroutine = coroutine.cr_await
    return frames
