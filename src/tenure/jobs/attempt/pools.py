"""Pools that execute user code for one attempt: on dedicated threads, in asyncio tasks or in the current thread."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import FrameType
from typing import Any, Final, Protocol

from tenure.core.runtime.env import boot_clock
from tenure.core.runtime.steps import without_loop
from tenure.core.runtime.threads import DaemonThread, call_user_code
from tenure.jobs.attempt.invocation import Invocation

# How long to wait for a cancelled task to run its ``finally`` blocks, or for a thread to close its connections.
UNWIND_S: Final = 1.0

Around = Callable[[], AbstractContextManager[object]]


class CallPool(Protocol):
    """Executes the invocations of one attempt. Only ``wake`` may be called from other threads."""

    def clock(self) -> float: ...
    def start(self, invocation: Invocation) -> None: ...
    def wake(self) -> None: ...
    async def wait(self, seconds: float) -> None:
        """Wait until an invocation finishes, ``wake`` is called or ``seconds`` have passed."""

    def collect(self, invocation: Invocation) -> None:
        """Stop tracking an invocation. If it is still running, its thread is not reused."""

    async def interrupt(self, invocation: Invocation, withdraw: Callable[[], object]) -> None:
        """Call ``withdraw``, and cancel the user code if possible."""

    def stop(self) -> None:
        """Tell all threads or tasks to stop, without waiting for them."""

    async def join(self) -> None:
        """Wait for the threads or tasks to stop, except for those running an abandoned call."""


class _PoolThread:
    def __init__(self, name: str, around: Around, finished: Callable[[], object]) -> None:
        self.mailbox: queue.SimpleQueue[Invocation | None] = queue.SimpleQueue()
        self.thread = DaemonThread(name, self._serve, around, finished)
        self.thread.start()

    def _serve(self, around: Around, finished: Callable[[], object]) -> None:
        with contextlib.ExitStack() as stack:
            # A setup error can be ignored here. The framework integration repeats its setup for each call, and the same
            # error then fails the attempt.
            with contextlib.suppress(Exception):
                stack.enter_context(around())
            while (invocation := self.mailbox.get()) is not None:
                call_user_code(invocation.context.run, without_loop, invocation.perform())
                finished()


class ThreadCallPool:
    """Executes invocations on threads that are created for each attempt, so runs never share thread-local state."""

    def __init__(self, name: str, around: Around) -> None:
        self._name, self._around = name, around
        self._idle: list[_PoolThread] = []
        self._busy: dict[Invocation, _PoolThread] = {}
        self._woken: queue.SimpleQueue[None] = queue.SimpleQueue()

    def clock(self) -> float:
        return boot_clock()

    def start(self, invocation: Invocation) -> None:
        try:
            pool_thread = self._idle.pop() if self._idle else _PoolThread(self._name, self._around, self.wake)
        except RuntimeError as error:
            # The process cannot start another thread. Failing the attempt makes that visible and retries it after a
            # backoff.
            invocation.finish(invocation.failure(error))
            return
        self._busy[invocation] = pool_thread
        invocation.stack = lambda: _stack_of(pool_thread.thread.ident or 0)
        pool_thread.mailbox.put(invocation)

    def wake(self) -> None:
        self._woken.put(None)

    async def wait(self, seconds: float) -> None:
        with contextlib.suppress(queue.Empty):
            self._woken.get(timeout=seconds)

    def collect(self, invocation: Invocation) -> None:
        if (pool_thread := self._busy.pop(invocation, None)) is None:
            return
        if invocation.finished:
            self._idle.append(pool_thread)
        else:
            pool_thread.mailbox.put(None)

    async def interrupt(self, invocation: Invocation, withdraw: Callable[[], object]) -> None:
        withdraw()

    def stop(self) -> None:
        for pool_thread in (*self._idle, *self._busy.values()):
            pool_thread.mailbox.put(None)

    async def join(self) -> None:
        until = self.clock() + UNWIND_S
        while self._idle:
            self._idle.pop().thread.join(max(0.0, until - self.clock()))


class InlineCallPool(ThreadCallPool):
    """Executes invocations in the current thread.

    A call cannot be abandoned here, so its timeout only takes effect when it reaches its next step or returns.
    """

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


class TaskCallPool:
    """Executes each invocation in its own asyncio task. Must be created inside the event loop."""

    def __init__(self, name: str) -> None:
        self._name, self._loop = name, asyncio.get_running_loop()
        self._tasks: dict[Invocation, asyncio.Task[None]] = {}
        self._woken = asyncio.Event()

    def clock(self) -> float:
        return self._loop.time()

    def start(self, invocation: Invocation) -> None:
        def finished(task: asyncio.Task[None]) -> None:
            if not invocation.finished:
                # The task was cancelled before it started.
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
