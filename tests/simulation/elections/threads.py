"""Runs blocking leaders and supervisors in virtual time. Each thread is a greenlet, which yields when it waits."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from collections.abc import Coroutine, Iterator
from typing import Any
from unittest import mock

from greenlet import getcurrent, greenlet

from tenure.electors.leadership import service, watchdog
from tenure.recipes import supervisor
from tenure.runtime.thread_pool import Job, ThreadPool
from tests.simulation.jobs.processes import Process

_real_wait = threading.Event.wait
_real_set = threading.Event.set


class Threads(Process):
    """Schedules the threads of one worker, and stands in for its ``Background``.

    After a freeze, they may therefore wake up before or after the ``loop`` on which the worker's services run.
    """

    def __init__(self, loop: Process) -> None:
        super().__init__(loop.timeline, loop.name)
        self.loop = loop
        self.call = loop.call_soon
        self.closers: dict[object, object] = {}
        self.service_threads = _Pool(self, sys.maxsize)
        self._running: list[Any] = []

    def start(self, function: Job) -> None:
        thread = greenlet(function)
        thread.scheduler = self
        self._running.append(thread)
        self.call_soon(self._resume, thread)

    def sleep(self, seconds: float) -> None:
        self.wait_for(threading.Event(), seconds)

    def wait(self, work: Coroutine[Any, Any, None]) -> None:
        done = threading.Event()
        task = self.loop.spawn(work)
        task.add_done_callback(lambda _: done.set())
        done.wait()
        task.result()

    def wait_for(self, event: threading.Event, timeout: float | None) -> bool:
        # The ``is_set`` of a subclass must not be called here, because the real ``wait`` does not call it either.
        if not threading.Event.is_set(event):
            thread = getcurrent()
            wakers = [] if timeout is None else [self.call_later(timeout, self._resume, thread)]
            vars(event)["wake"] = lambda: wakers.append(self.call_soon(self._resume, thread))
            thread.parent.switch()
            del vars(event)["wake"]
            for waker in wakers:
                waker.cancel()
        return threading.Event.is_set(event)

    def dispose(self) -> None:
        self.kill()
        for thread in self._running:
            thread.throw()

    def _resume(self, thread: Any) -> None:
        asyncio._set_running_loop(None)
        thread.parent = getcurrent()
        thread.switch()
        if thread.dead:
            self._running.remove(thread)


class _Pool(ThreadPool):
    """Keeps the real queue and limit, but its threads are never idle."""

    def __init__(self, scheduler: Threads, limit: int) -> None:
        super().__init__("simulated", limit)
        self._scheduler = scheduler

    def _add_thread(self, job: Job) -> None:
        thread: Any = object()

        def run() -> None:
            while self._jobs and not self._scheduler.dead:
                self._jobs.popleft()()
            self._threads.remove(thread)

        self._threads.add(thread)
        self._scheduler.start(run)


class _Local:
    """Like ``threading.local``."""

    def __getattr__(self, name: str) -> object:
        return getattr(getcurrent(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(getcurrent(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(getcurrent(), name)


def _wait(event: threading.Event, timeout: float | None = None) -> bool:
    scheduler: Threads | None = getattr(getcurrent(), "scheduler", None)
    return _real_wait(event, timeout) if scheduler is None else scheduler.wait_for(event, timeout)


def _set(event: threading.Event) -> None:
    _real_set(event)
    if wake := vars(event).get("wake"):
        wake()


@contextlib.contextmanager
def simulated_threads(by_loop: dict[object, Threads]) -> Iterator[None]:
    def current() -> Threads:
        return getattr(getcurrent(), "scheduler", None) or by_loop[asyncio.get_running_loop()]

    with (
        mock.patch.object(service, "background", current),
        mock.patch.object(service, "_thread", _Local()),
        mock.patch.object(supervisor, "ThreadPool", lambda name, limit: _Pool(current(), limit)),
        mock.patch.object(watchdog, "on_io_thread", return_value=True),
        mock.patch.object(threading.Event, "wait", _wait),
        mock.patch.object(threading.Event, "set", _set),
    ):
        yield
