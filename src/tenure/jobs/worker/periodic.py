"""A background duty of a worker, which is repeated on a timer or on request."""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

from tenure.jobs.storage import JobStorage
from tenure.runtime import logs
from tenure.runtime.env import Timer
from tenure.runtime.errors import CoordinationError

logger = logs.Logger(__name__)
T = TypeVar("T")

RETRY_S: Final = 1.0
RETRY_LOG_INTERVAL_S: Final = 10.0


def spawn(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that does not inherit the context of whichever thread happened to wake the I/O thread."""
    return contextvars.Context().run(asyncio.get_running_loop().create_task, work, name="tenure jobs")


def log_retry(storage: JobStorage, name: str, error: BaseException) -> None:
    if storage.coordinator.closed:
        return
    retry_logged_at = storage.shared.retry_logged_at
    now = storage.monotonic()
    if now - retry_logged_at.get(name, -math.inf) >= RETRY_LOG_INTERVAL_S:
        retry_logged_at[name] = now
        unexpected = None if isinstance(error, CoordinationError) else error
        logger.log(logs.retry_level(error), "job.retry name=%s error=%s", name, error, exc_info=unexpected)


class PeriodicTasks:
    """Creates the periodic tasks of one worker, and stops them together. ``name`` describes the worker in the log."""

    def __init__(self, storage: JobStorage, lease_time: float, name: Callable[[], str]) -> None:
        self.storage = storage
        self.name = name
        self.retry_s = min(RETRY_S, lease_time / 10)
        self.stopped = False
        self._all: list[PeriodicTask] = []

    def add(self, work: Callable[[], Awaitable[float]]) -> PeriodicTask:
        self._all.append(task := PeriodicTask(self, work))
        return task

    def stop(self) -> None:
        self.stopped = True
        for task in self._all:
            task.cancel()


class PeriodicTask:
    """Calls ``work``, never concurrently, and again after the seconds that it returns or soon after an error."""

    def __init__(self, periodic_tasks: PeriodicTasks, work: Callable[[], Awaitable[float]]) -> None:
        self._periodic_tasks = periodic_tasks
        self._work = work
        self._loop = periodic_tasks.storage.backend.loop
        self._due = math.inf
        self._timer: Timer | None = None
        self._task: asyncio.Task[None] | None = None

    def request(self, delay_s: float = 0.0) -> None:
        """Make sure that a new call begins within ``delay_s`` seconds, or when the current one has ended."""
        if (due := self._loop.clock() + delay_s) < self._due and not self._periodic_tasks.stopped:
            self._due = due
            self._arm()

    def cancel(self) -> None:
        """Cancel the current call and the next one."""
        task, self._task, self._due = self._task, None, math.inf
        self._arm()
        if task is not None and task is not asyncio.current_task():
            task.cancel()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._task is None and self._due < math.inf:
            if (delay_s := self._due - self._loop.clock()) > 0:
                self._timer = self._loop.call_later(delay_s, self._begin)
            else:
                self._begin()

    def _begin(self) -> None:
        self._timer = None
        self._due = math.inf
        self._task = spawn(self._run())

    async def _run(self) -> None:
        periodic_tasks = self._periodic_tasks
        # This call also serves the requests that were made while its task was waiting to start.
        self._due = math.inf if self._due <= self._loop.clock() else self._due
        try:
            delay_s = await self._work()
            self._due = min(self._due, self._loop.clock() + delay_s)
        except Exception as error:
            log_retry(periodic_tasks.storage, periodic_tasks.name(), error)
            self._due = self._loop.clock() + periodic_tasks.retry_s
        if self._task is asyncio.current_task():
            self._task = None
            self._arm()
