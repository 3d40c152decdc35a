"""Identifies threads and tasks, and reads their stacks to tell the user where their code hangs."""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from types import FrameType
from typing import Any


def current_task_or_thread() -> weakref.ref[asyncio.Task[Any]] | int:
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    # A strong reference would keep a failed task's traceback, and with it a lock that was never exited.
    return threading.get_ident() if task is None else weakref.ref(task)


def stack_of_thread(thread: int) -> list[FrameType]:
    """Return the frames of the thread with this identifier, outermost first."""
    frames: list[FrameType] = []
    frame = sys._current_frames().get(thread)
    while frame is not None:
        frames.insert(0, frame)
        frame = frame.f_back
    return frames


def stack_of_task(task: asyncio.Task[Any]) -> list[FrameType]:
    """Return the frames of a suspended task, outermost first. ``Task.get_stack`` has only the first."""
    frames = []
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        frames.append(frame)
        coroutine = coroutine.cr_await
    return frames
