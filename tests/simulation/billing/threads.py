"""Runs blocking jobs in virtual time. Each thread is a greenlet, which yields to the event loop to wait."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

from greenlet import getcurrent, greenlet

from tenure.jobs.attempt.runners import Tasks, UserCall
from tenure.jobs.storage import JobStorage
from tenure.runtime import waiters
from tenure.runtime.call_loop import CallLoop
from tenure.runtime.steps import without_loop


def block_on(work: Awaitable[object]) -> None:
    parent = getcurrent().parent
    assert parent is not None
    parent.switch(work)


async def _in_greenlet(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    thread = greenlet(without_loop)
    thread.gr_context = contextvars.copy_context()
    awaited = thread.switch(work())
    while not thread.dead:
        try:
            await awaited
        except BaseException as error:
            awaited = thread.throw(error)
        else:
            awaited = thread.switch()


class Greenlets(Tasks):
    def start(self, call: UserCall) -> None:
        call.work = partial(_in_greenlet, call.work)
        super().start(call)


def _wait_for(waiter: Any, limit_s: float) -> bool:
    if not waiter.done:
        done = asyncio.Event()
        waiter._lock = SimpleNamespace(release=done.set)
        block_on(done.wait())
    return True


async def _sleep(storage: JobStorage, seconds: float) -> None:
    if storage.blocks:
        block_on(asyncio.sleep(seconds))
    else:
        await asyncio.sleep(seconds)


class _Event:
    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.set = self._event.set

    def wait(self, limit_s: float) -> bool:
        block_on(self._event.wait())
        return True


@contextlib.contextmanager
def simulated_threads() -> Iterator[None]:
    with (
        mock.patch.object(waiters.ThreadWaiter, "wait_for", _wait_for),
        mock.patch.object(waiters, "_blocked_loop_reported", True),
        mock.patch("tenure.jobs.adding.threading", SimpleNamespace(Event=_Event)),
        mock.patch.object(JobStorage, "sleep", _sleep),
        mock.patch.object(CallLoop, "on_thread", property(lambda loop: loop.thread and getcurrent().parent is None)),
    ):
        yield
