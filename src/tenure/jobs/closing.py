"""Closes the jobs that the application left running, before their coordinator closes or the process exits.

Otherwise, a step in progress could not save its result, and its run would be in doubt.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from tenure.core.shutdown import CLOSE_JOBS_S, Shutdown
from tenure.electors import context
from tenure.jobs.definition import Definition
from tenure.jobs.storage import is_run_lease_of
from tenure.observe.jobs import current_call
from tenure.runtime import logs
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import closed_error
from tenure.runtime.forks import PerProcess
from tenure.runtime.main_thread import when_main_thread_ends
from tenure.runtime.steps import without_loop

if TYPE_CHECKING:
    from tenure.jobs.worker.served import ServedJob

logger = logs.Logger(__name__)

# After the last run has ended, closing waits this long for the worker to unregister from the backend.
UNREGISTER_WAIT_S: Final = 2.0
POLL_S: Final = 0.02

_active: Final[PerProcess[dict[ActiveJob, None]]] = PerProcess(dict)
_closing: Final[WeakSet[Shutdown]] = WeakSet()


class ActiveJob:
    """Registers a started job, or a call of ``job.run`` if ``served`` is None, until ``forget`` is called.

    Create it in the thread or task that calls ``start`` or ``run``. Raises UsageError if the coordinator is closing.
    """

    def __init__(self, job: Definition, served: ServedJob | None = None) -> None:
        self.job = job
        self.served = served
        self.backend = job.storage.backend
        self._loop = None if job.storage.blocks else asyncio.get_running_loop()
        # Only a started blocking job has its own threads.
        self._needs_thread = None if served is not None and job.storage.blocks else threading.get_ident()
        self.backend.shutdown.close_jobs = _close_before_backend
        if served is None and current_call.get() is not None:
            # This call is part of another job's run, which must be allowed to finish.
            return
        # Register before checking, so that a concurrent ``close`` either sees this job or is seen here.
        _active.get()[self] = None
        if self.backend.shutdown in _closing:
            self.forget()
            raise closed_error(f"job {job.name!r}")
        if served is not None:
            served.gone.add_done_callback(lambda _: self.forget())

    def forget(self) -> None:
        _active.get().pop(self, None)

    def stop(self) -> None:
        self.job.local.stopping.set()
        if self.served is not None:
            self.served.stop()

    def is_pending(self, blocking: bool) -> bool:
        """Return whether the job is still active, and can make progress while the caller waits for it."""
        if (blocking and self._needs_thread == threading.get_ident()) or is_called_from(self.job):
            return False
        loop_runs = self._loop is None or self._loop.is_running()
        return self in _active.get() and loop_runs and not self.backend.loop.closing

    @property
    def is_busy(self) -> bool:
        return self.served is None or not self.served.idle.done()


def is_called_from(job: Definition) -> bool:
    """Return whether the caller is running inside the job's own function."""
    return any(is_run_lease_of(job.name, lease.name) for lease in context.leases.get())


def close_jobs_at_exit() -> None:
    """Arrange for started jobs to be closed when this process exits. Raises UsageError if it is already exiting."""
    when_main_thread_ends(_close_at_exit)
    # Celery's pool processes end with ``os._exit``, which skips Python's exit handlers.
    if (signals := sys.modules.get("celery.signals")) is not None:
        signals.worker_process_shutdown.connect(_close_at_exit)


def _close_at_exit(**_: object) -> None:
    # Calls of ``job.run`` are left alone, because Python waits for their threads unless they are daemons.
    jobs = [each for each in _active.get().copy() if each.served is not None]
    for each in jobs:
        if each.is_pending(blocking=True) and not each.job.local.stopping.is_set():
            logger.warning("job.closed_at_exit name=%s reason=%s", each.job.name, "the main thread has ended")
    without_loop(_close(jobs, CLOSE_JOBS_S, blocking=True))


async def _close_before_backend(shutdown: Shutdown, limit_s: float, blocking: bool) -> float:
    _closing.add(shutdown)
    return await _close([each for each in _active.get().copy() if each.backend.shutdown is shutdown], limit_s, blocking)


async def _close(jobs: list[ActiveJob], limit_s: float, blocking: bool) -> float:
    """Stop the jobs, wait up to ``limit_s`` for their runs, and return the seconds that this took."""
    # Do not use the coordinator's clock, because a test may have stopped it.
    clock = boot_clock if blocking else asyncio.get_running_loop().time
    began = clock()

    async def wait_while(condition: Callable[[ActiveJob], bool], until: float) -> None:
        while any(condition(each) and each.is_pending(blocking) for each in jobs) and clock() < until:
            if blocking:
                threading.Event().wait(POLL_S)
            else:
                await asyncio.sleep(POLL_S)

    for each in jobs:
        each.stop()
    await wait_while(lambda each: each.is_busy, began + limit_s)
    await wait_while(lambda each: True, min(clock() + UNREGISTER_WAIT_S, began + limit_s))
    return clock() - began
