"""``tenure.job``: work that is finished by whichever process is alive."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from datetime import timedelta, tzinfo
from typing import Any, Final

from tenure.core import arguments
from tenure.core.coordinator import AsyncCoordinator, Coordinator
from tenure.core.errors import UsageError
from tenure.core.jobs.ledger import Ledger
from tenure.core.jobs.runs import Item, RunState, version_of
from tenure.core.jobs.times import CatchUp, Plan, zone_of
from tenure.core.runtime.forks import this_process
from tenure.core.runtime.io_thread import on_io_thread
from tenure.core.runtime.steps import without_loop
from tenure.core.runtime.thread_pool import ThreadPool
from tenure.electors import context
from tenure.jobs.claim import Definition
from tenure.jobs.options import JobOptions
from tenure.jobs.schedule import UTC, set_within
from tenure.jobs.steps import AsyncRun, Run
from tenure.jobs.worker import Worker

DEFAULTS: Final = JobOptions()
RESOURCES_MAX: Final = 62


def job(
    coordinator: Coordinator | AsyncCoordinator,
    name: str,
    *,
    every: float | timedelta | None = None,
    cron: str | None = None,
    timezone: str | tzinfo = UTC,
    catch_up: CatchUp = "all",
    each: Callable[[Run, Any], Iterable[Item]] | None = None,
    resources: Iterable[str] = (),
    version: int = 1,
    options: JobOptions = DEFAULTS,
) -> Callable[[Callable[..., object]], Job]:
    """Make the decorated function a job. Each run of it is finished by one of the processes that have started the job.

    The function gets ``(run, item)`` with ``each``, else ``(run, *args)``. It is called again after an error or a kill. So put each effect
    that must not repeat into ``run.step``.

    Args:
        name: 1 to 100 characters of ``A-Z a-z 0-9 _ - : .``, beginning with a letter or digit.
        every, cron, timezone, catch_up: its times, as for ``leader_scheduled``. Without times it runs what you ``submit``. The runs of a
            job with times also hold the job's name, so two never run at once.
        each: makes a run a loop. ``each(run, after)`` returns the next page of items above ``after``, in rising order. ``after`` is None
            at first, and an empty page ends the run. Items are ints or texts. An item that does not finish becomes a run of its own.
        resources: names that each run holds while it works. Jobs that share one never work at the same time.
        version: raise it when the steps change. A process leaves a run alone that a higher version has touched.
        options: see ``JobOptions``.

    Raises:
        UsageError: a bad argument, or a function of the wrong kind.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     @tenure.job(coordinator, "welcome")
    ...     def welcome(run, address):
    ...         run.step("mail", lambda key: print("mail to", address))
    ...     welcome.run("user-17", "ada@example.com").state
    ...     welcome.run("user-17", "ada@example.com").state
    mail to ada@example.com
    'done'
    'done'
    """
    return _decorator(Job, coordinator, name, (every, cron, timezone, catch_up), each, resources, version, options)


def job_async(
    coordinator: Coordinator | AsyncCoordinator,
    name: str,
    *,
    every: float | timedelta | None = None,
    cron: str | None = None,
    timezone: str | tzinfo = UTC,
    catch_up: CatchUp = "all",
    each: Callable[[AsyncRun, Any], Awaitable[Iterable[Item]]] | None = None,
    resources: Iterable[str] = (),
    version: int = 1,
    options: JobOptions = DEFAULTS,
) -> Callable[[Callable[..., Awaitable[object]]], AsyncJob]:
    """``tenure.job`` for a coroutine function. ``each``, and a step's ``do`` and ``lookup``, return awaitables."""
    return _decorator(AsyncJob, coordinator, name, (every, cron, timezone, catch_up), each, resources, version, options)


def _decorator(
    kind: Any,
    coordinator: object,
    name: str,
    times: tuple[Any, ...],
    each: Any,
    resources: Iterable[str],
    version: int,
    options: object,
) -> Callable[[Callable[..., Any]], Any]:
    if not isinstance(coordinator, (Coordinator, AsyncCoordinator)):
        raise UsageError(
            f"the coordinator of a job is {type(coordinator).__name__}", "give what tenure.connect returns"
        )
    if not isinstance(options, JobOptions):
        raise UsageError(f"options is {type(options).__name__}", "give a tenure.JobOptions")
    if each is not None and not callable(each):
        raise UsageError(
            f"each is {type(each).__name__}", "give a function (run, after) that returns the next page of items"
        )
    if isinstance(resources, (str, bytes)) or not isinstance(resources, Iterable):
        raise UsageError(f"resources is {type(resources).__name__}", 'give a list of names, such as ["invoices"]')
    names = {arguments.name(resource, "resource").decode() for resource in resources}
    if len(names) > RESOURCES_MAX:
        raise UsageError(f"resources has {len(names)} names", f"give at most {RESOURCES_MAX}")
    ledger = Ledger(coordinator.blocking if kind is Job else coordinator.aio, name)
    every, cron, timezone, catch_up = times
    zone = zone_of(timezone)
    plan = None if every is None and cron is None else Plan(every, cron, 0.0, catch_up, zone)
    shared, checked = tuple(sorted(names if plan is None else {name, *names})), version_of(version)

    def decorate(function: Callable[..., Any]) -> Any:
        if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError(
                f"job {name!r} needs a function that does its work when it is called", "for a loop, give each="
            )
        if kind is Job and any(map(inspect.iscoroutinefunction, (function, each))):
            raise UsageError(f"job {name!r} was given a coroutine function", "use tenure.aio.job for it")
        if (
            kind is AsyncJob
            and inspect.isfunction(function)
            and not any(map(_may_await, (function, inspect.unwrap(function))))
        ):
            raise UsageError(f"job {name!r} was given a plain function", "write it as async def, or use tenure.job")
        return kind(Definition(ledger, function, each, shared, checked, options, zone), plan, names)

    return decorate


def _may_await(function: Callable[..., object]) -> bool:
    return inspect.iscoroutinefunction(function) or function.__name__ == "<lambda>"


def _in_a_run_of(name: str) -> bool:
    return any(lease.name.startswith(f"job/{name}/") for lease in context.leases.get())


class Job(Worker):
    """What ``tenure.job`` makes of a function. To work on its runs, use it in a ``with``, or give it to ``tenure.serve``."""

    def __init__(self, job: Definition, plan: Plan | None, resources: Iterable[str]) -> None:
        super().__init__(job, plan, resources)
        self._woken = threading.Event()
        # One more thread finds the work, and one sweeps.
        self._threads = ThreadPool(f"tenure {self.name}", job.options.at_once + 2)

    def submit(self, id: str, *args: object) -> bool:
        """Add a run. One of the processes that have started the job works on it. This one need not be among them.

        Args:
            id: any text of up to 255 characters. Derive it from your data, so that you can safely submit again after an error.
            args: JSON, at most 16 KiB together.

        Returns:
            False if a run with this id is open or done. Then nothing has changed.

        Raises:
            UsageError, Unavailable, Indeterminate: as ``Records.put``.
        """
        return without_loop(self._submit(self._new_run(id, args)))

    def run(self, id: str, *args: object) -> RunState:
        """``submit``, and make one try in this thread. Returns the run's state after it, which says whether the function has failed.

        It makes no try if the run is not ready, the job is paused, or another process holds one of the run's leases.
        """
        return without_loop(self._run_here(id, args))

    def start(self) -> None:
        """Work on runs in daemon threads, and return at once. Raises UsageError if the job was started or closed before."""
        self._begin()

    def close(self) -> None:
        """Begin no further run, and wait for those under way. A loop stops after its present item. Idempotent.

        It does not wait if the job's own function calls it.
        """
        self._stop_new_runs()
        if self._started_in is this_process() and not _in_a_run_of(self.name) and not on_io_thread():
            while not self._threads.close(60.0):
                pass

    def __enter__(self) -> Job:
        self.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()

    def _spawn(self, steps: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            self._threads.submit(lambda: without_loop(steps()))
        except RuntimeError:
            if not self._job.stopping.is_set():
                raise

    def _wake(self) -> None:
        self._woken.set()

    async def _nap(self, limit_s: float) -> None:
        self._woken.wait(limit_s)
        self._woken.clear()


class AsyncJob(Worker):
    """``Job`` for asyncio, made by ``tenure.aio.job``. Use it in an ``async with``, or give it to ``tenure.aio.serve``."""

    def __init__(self, job: Definition, plan: Plan | None, resources: Iterable[str]) -> None:
        super().__init__(job, plan, resources)
        self._woken = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def submit(self, id: str, *args: object) -> bool:
        """See ``Job.submit``."""
        return await self._submit(self._new_run(id, args))

    async def run(self, id: str, *args: object) -> RunState:
        """See ``Job.run``. The try is made in this task."""
        return await self._run_here(id, args)

    def start(self) -> None:
        """Work on runs in tasks of the running loop, and return at once. Raises UsageError if the job was started or closed before."""
        self._loop = self._loop or asyncio.get_running_loop()
        self._begin()

    async def close(self) -> None:
        """See ``Job.close``. If you cancel this, the runs under way go on."""
        self._stop_new_runs()
        while self._tasks and not _in_a_run_of(self.name):
            await asyncio.wait(self._tasks)

    async def __aenter__(self) -> AsyncJob:
        self.start()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await.
            self._stop_new_runs()
        else:
            await self.close()

    def _spawn(self, steps: Callable[[], Coroutine[Any, Any, None]]) -> None:
        # Without the leases of whoever has started the job.
        inherited = contextvars.copy_context()
        inherited.run(context.leases.set, ())
        task = inherited.run(asyncio.create_task, steps(), name=f"tenure {self.name}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _wake(self) -> None:
        if self._loop is not None:
            # The loop may be closed.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._woken.set)

    async def _nap(self, limit_s: float) -> None:
        await set_within(self._woken, limit_s)
        self._woken.clear()
