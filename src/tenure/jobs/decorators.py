"""``tenure.job`` and ``tenure.scheduled``: work that is done by whichever process is alive."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, Generic, Literal, Protocol, TypeVar, cast, overload

from tenure.core.arguments import Seconds
from tenure.core.coordinator import AsyncCoordinator, Coordinator
from tenure.core.errors import UsageError
from tenure.core.runtime.forks import this_process
from tenure.core.runtime.io_thread import on_io_thread
from tenure.core.runtime.steps import without_loop
from tenure.core.runtime.thread_pool import ThreadPool
from tenure.electors import context
from tenure.jobs.client import Client
from tenure.jobs.definition import Definition, JobSettings, LoopSettings, ScheduleSettings, takes
from tenure.jobs.signatures import F_co, typed_for_loops, typed_run, typed_submit
from tenure.jobs.status import RunState
from tenure.jobs.storage import JobStorage, is_run_lease_of
from tenure.jobs.values import RunId
from tenure.jobs.worker.dispatcher import serve
from tenure.jobs.worker.served import Runner, Served

AnyCoordinator = Coordinator | AsyncCoordinator
J = TypeVar("J", bound="_JobBase")
F = TypeVar("F", bound=Callable[..., object])
AsyncF = TypeVar("AsyncF", bound=Callable[..., Awaitable[object]])
IsLoop_co = TypeVar("IsLoop_co", bound=bool, covariant=True)

# After its runs have ended, ``close`` waits this long for the worker to sign off.
SIGN_OFF_S: Final = 2.0


class BlockingJobDecorator(Protocol[IsLoop_co]):
    @overload
    def __call__(self: BlockingJobDecorator[Literal[True]], function: Callable[..., object], /) -> Job: ...
    @overload
    def __call__(self, function: F, /) -> Job[F]: ...


class AsyncJobDecorator(Protocol[IsLoop_co]):
    # The first overload overlaps the others on purpose: the arguments of a loop are not those of its function.
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self: AsyncJobDecorator[Literal[True]], function: Callable[..., Awaitable[object]], /
    ) -> AsyncJob: ...
    @overload
    def __call__(self, function: AsyncF, /) -> AsyncJob[AsyncF]: ...


@typed_for_loops(LoopSettings, BlockingJobDecorator[Literal[True]])
@takes(JobSettings)
def job(coordinator: AnyCoordinator, name: str, settings: JobSettings) -> BlockingJobDecorator[Literal[False]]:
    """Make the decorated function a job. Each of its runs is finished by one of the processes that have started the job.

    The function receives ``(run, item)`` with ``each``, and otherwise ``(run, *args)``. It is called again after an error or a kill, so
    put each effect that must not be repeated into ``run.step``. Durations are seconds or a ``timedelta``.

    Args:
        name: 1 to 100 characters of ``A-Z a-z 0-9 _ - : .``, beginning with a letter or digit.
        every, cron, timezone, catch_up: its schedule, as for ``tenure.scheduled``. Without one, it runs what you ``submit``. The runs
            of a scheduled job hold the job's name, so two never run concurrently.
        each: makes a run a loop. ``each(run, after)`` returns the next page of items above ``after``, in ascending order. ``after`` is
            None at first, and an empty page ends the run. An item is an integer, string, ``UUID``, ``Decimal``, ``date`` or
            ``datetime``, or a tuple of these. An item that does not finish is split off into its own run.
        item_concurrency: how many items of a loop run concurrently, up to 128, on threads of the process that has the loop. A kill
            leaves up to this many doubts for steps without ``key_ttl``.
        item_rate: how many items of one loop begin per second at most. Items that were split off do not count.
        timeout: the longest time for one call of the function, which in a loop is one item. The attempt then fails with a
            ``TimeoutError``. A task is cancelled. A thread cannot be stopped, so it may still be running beside the next attempt and the
            next holder of a resource, although it can begin no step and its leases fail. That is why there is no default.
        on_error: called as ``on_error(run, exception)`` after each failed attempt. It cannot run steps, and its own errors are logged.
        resources: names that each run holds while it works. Jobs that share one never work at the same time, except for a call that
            was given up after ``timeout`` or ``cancel``.
        version: raise it when the steps change. A worker leaves a run alone that a higher version has touched.
        max_attempts: a run fails after this many attempts without progress. A finished step or item is progress.
        backoff: the first and the longest delay between attempts. It doubles each time, less a random part of up to half.
        retention: how long the id of a finished run is remembered. After that it can run again. Of scheduled runs, the newest 20 are kept.
        concurrency: how many runs of the job one process executes concurrently. It is 1 for a job with a schedule or ``resources``.
        lease_time: how long the runs of a frozen or unreachable worker wait until another takes over. The lease is renewed.
        accept_lost_writes: allow steps without ``key_ttl`` where the store may lose confirmed writes. They can then happen twice.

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
    return cast("BlockingJobDecorator[Literal[False]]", decorator(Job, coordinator, name, settings))


@typed_for_loops(LoopSettings, AsyncJobDecorator[Literal[True]])
@takes(JobSettings)
def job_async(coordinator: AnyCoordinator, name: str, settings: JobSettings) -> AsyncJobDecorator[Literal[False]]:
    """``tenure.job`` for a coroutine function. ``each``, and a step's ``do`` and ``lookup``, return awaitables."""
    return cast("AsyncJobDecorator[Literal[False]]", decorator(AsyncJob, coordinator, name, settings))


class ScheduleDecorator(Protocol):
    # The two overlap, because a coroutine is an object, too.
    @overload
    def __call__(self, function: Callable[[datetime], Coroutine[Any, Any, object]], /) -> AsyncJob: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, function: Callable[[datetime], object], /) -> Job: ...


@takes(ScheduleSettings)
def scheduled(coordinator: AnyCoordinator, name: str, settings: ScheduleSettings) -> ScheduleDecorator:
    """Call the decorated function on a schedule, each time in one of the processes that have started it.

    This is a job with a single attempt. No scheduled time starts twice: if the function raises or its process dies, the run has failed,
    and the next time runs as usual. The function receives the time that it runs for, as a ``datetime`` in ``timezone``, and holds the
    lease on ``name``. An ``async def`` becomes an ``AsyncJob``, and is cancelled if that lease is lost.

    Args:
        name: as for ``tenure.job``.
        every: seconds or a ``timedelta``, from 0.1 s to 366 days. The times are its multiples since 1970, in UTC.
        cron: five fields or a name like ``@daily``, in ``timezone``. Pass either ``every`` or ``cron``.
        timezone: such as ``"Europe/Berlin"``. If daylight saving time skips a time, the function runs right after the change. A daily
            time that occurs twice runs only the first time.
        catch_up: what happens to times that were missed, because no worker was running, the store was unavailable, or the previous run
            took longer. ``"latest"``: one run, for the newest of them. ``"all"``: one for each, oldest first. ``"none"``: no run.
        jitter: each process waits a random part of this long, up to a day, before it starts a run.
        lease_time, timeout, on_error: as for ``tenure.job``.

    Raises:
        UsageError: a bad argument.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     @tenure.scheduled(coordinator, "report", every=3600)
    ...     def report(due):
    ...         print("report of", due)
    ...     with report:
    ...         pass  # The program continues, and the schedule runs beside it.
    """
    blocking, awaited = decorator(Job, coordinator, name, settings), decorator(AsyncJob, coordinator, name, settings)

    def decorate(function: Any, /) -> Any:
        return (awaited if is_async(function) else blocking)(function)

    return decorate


@takes(ScheduleSettings)
def scheduled_async(
    coordinator: AnyCoordinator, name: str, settings: ScheduleSettings
) -> Callable[[Callable[[datetime], Awaitable[object]]], AsyncJob]:
    """``tenure.scheduled`` for any function that returns an awaitable."""
    return decorator(AsyncJob, coordinator, name, settings)


def is_async(function: object) -> bool:
    """Also for a partial, and for an object with an ``async def __call__``."""
    return callable(function) and any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))


def decorator(
    kind: type[J], coordinator: object, name: str, settings: JobSettings | ScheduleSettings
) -> Callable[[Callable[..., Any]], J]:
    if not isinstance(coordinator, (Coordinator, AsyncCoordinator)):
        raise UsageError(
            f"the first argument must be a coordinator, got {type(coordinator).__name__}",
            "pass what tenure.connect returns",
        )
    blocks = issubclass(kind, Job)
    definition = Definition.of(JobStorage(coordinator.blocking if blocks else coordinator.aio), name, settings)

    def decorate(function: Callable[..., Any]) -> J:
        if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError(
                f"job {name!r} needs a function that does its work when it is called", "for a loop, pass each="
            )
        if blocks and any(map(is_async, (function, definition.each, definition.on_error))):
            raise UsageError(f"job {name!r} was given a coroutine function", "use tenure.aio.job for it")
        plain = inspect.isfunction(function) and not any(map(_may_await, (function, inspect.unwrap(function))))
        if not blocks and plain:
            raise UsageError(f"job {name!r} was given a plain function", "write it as async def, or use tenure.job")
        return kind(replace(definition.copy(), function=function))

    return decorate


def _may_await(function: Callable[..., object]) -> bool:
    return inspect.iscoroutinefunction(function) or function.__name__ == "<lambda>"


class _Threads:
    """The ``Runner`` of a blocking job."""

    alive = True

    def __init__(self, job: Definition) -> None:
        self.pool = ThreadPool(f"tenure {job.name}", job.concurrency)

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]], skipped: Callable[[], object]) -> None:
        try:
            self.pool.submit(lambda: without_loop(work()))
        except RuntimeError:
            skipped()


class _Tasks:
    """The ``Runner`` of an asyncio job. Create it in the event loop."""

    def __init__(self, job: Definition) -> None:
        self._job, self._loop = job, asyncio.get_running_loop()
        self.tasks: set[asyncio.Task[None]] = set()
        # Without the leases of whoever has started the job.
        self._context = contextvars.copy_context()
        self._context.run(context.leases.set, ())

    @property
    def alive(self) -> bool:
        return not self._loop.is_closed()

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]], skipped: Callable[[], object]) -> None:
        began = False

        async def run() -> None:
            nonlocal began
            began = True
            await work()

        def ended(task: asyncio.Task[None]) -> None:
            self.tasks.discard(task)
            if not began:
                skipped()

        def create() -> None:
            if self._job.stopping.is_set():
                skipped()
            else:
                self.tasks.add(task := asyncio.create_task(run(), name=f"tenure {self._job.name}"))
                task.add_done_callback(ended)

        try:
            self._loop.call_soon_threadsafe(create, context=self._context.copy())
        except RuntimeError:
            skipped()


class _JobBase(Generic[F_co]):
    """What both kinds of jobs share."""

    def __init__(self, definition: Definition) -> None:
        self._job, self._client = definition, Client(definition)
        self._served: Served | None = None
        self._started_in: object = None

    @property
    def name(self) -> str:
        return self._job.name

    @property
    def function(self) -> F_co:
        """The decorated function itself."""
        return cast(F_co, self._job.function)

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._started_in is not None

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called, on the job or on its coordinator."""
        return self._job.stopping.is_set() or self._job.storage.coordinator.closed

    def _start(self, runner: Runner) -> None:
        job = self._job
        if self.started or job.stopping.is_set():
            raise UsageError(
                f"job {self.name!r} was started or closed before", "decorate the function again for a new one"
            )
        job.started_at = job.storage.monotonic()
        self._served, self._started_in = Served(job, runner), this_process()
        serve(self._served)

    def _stop_new_runs(self) -> None:
        self._job.stopping.set()
        if self._served is not None and self._started_in is this_process():
            self._served.stop()

    def _may_wait(self) -> bool:
        """``close`` must not wait for the function that calls it, nor for the threads of a parent process."""
        inside = any(is_run_lease_of(self.name, lease.name) for lease in context.leases.get())
        return self._started_in is this_process() and not inside

    def _renew(self) -> None:
        """After ``close`` has returned, let the job be started again, as an application does for each of its tests."""
        self._job = self._job.copy()
        self._client, self._served, self._started_in = Client(self._job), None, None


class Job(_JobBase[F_co]):
    """What ``tenure.job`` or ``tenure.scheduled`` makes of a function. To execute its runs, use it in a ``with`` block, or pass it to
    ``tenure.serve``.

    Type checkers compare the arguments of ``submit`` and ``run`` with the function's parameters, except in a loop. The annotation ``Job``
    accepts any job and any arguments, and ``Job[Callable[[Run, str], object]]`` one that takes a string.
    """

    _threads: _Threads

    @typed_submit
    def submit(
        self,
        id: RunId,
        *args: object,
        at: datetime | None = None,
        delay: Seconds | None = None,
        connection: object = None,
    ) -> bool:
        """Add a run. One of the processes that have started the job executes it, and this one need not be among them.

        Args:
            id: a string of up to 255 characters, an integer or a ``UUID``. Derive it from your data, so that you can safely submit it
                again after an error.
            args: JSON values, ``UUID``, ``Decimal``, ``date`` or ``datetime``, at most 16 KiB together.
            at, delay: do not start it before this aware ``datetime``, or before this many seconds have passed. Until then its state is
                ``"scheduled"``.
            connection: submit in this connection's transaction, so that the run exists only if that commits. tenure's store must be
                the same PostgreSQL database. The jobs of a Django project follow an open ``atomic`` block without this argument.

        Returns:
            False if a run with this id is open, or finished within the job's ``retention``. Then nothing has changed. In a
            transaction that is not known yet, so the result is True, and a duplicate is dropped after the commit.

        Raises:
            UsageError: a bad argument. Nothing was sent.
            Unavailable: the run was not submitted, because of an outage, or because a Raft group has no room for more.
            Indeterminate: the run may have been submitted.
        """
        return without_loop(self._client.submit(id, args, at, delay, connection))

    @typed_run
    def run(self, id: RunId, *args: object) -> RunState:
        """``submit``, and make one attempt in this thread. Returns the run's state after it, which says whether the function failed.

        It makes no attempt if the run is not due, the job is paused, or a worker holds the run or one of the job's resources. With
        ``timeout`` or ``item_concurrency``, the function runs on other threads while this one waits.
        """
        return without_loop(self._client.run(id, args))

    def start(self) -> None:
        """Execute runs on daemon threads, and return immediately. Raises UsageError if the job was started or closed before."""
        threads = _Threads(self._job)
        self._start(threads)
        self._threads = threads

    def close(self) -> None:
        """Begin no further run, and wait for those in progress. A loop stops after its current item. Idempotent.

        It does not wait if the job's own function calls it.
        """
        self._stop_new_runs()
        if self._served is not None and self._may_wait() and not on_io_thread():
            while not self._threads.pool.close(60.0):
                pass
            concurrent.futures.wait([self._served.gone], SIGN_OFF_S)

    def __enter__(self) -> Job[F_co]:
        self.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()


class AsyncJob(_JobBase[F_co]):
    """``Job`` for asyncio, made by ``tenure.aio.job``. Use it in an ``async with`` block, or pass it to ``tenure.aio.serve``."""

    _tasks: _Tasks

    @typed_submit
    async def submit(
        self,
        id: RunId,
        *args: object,
        at: datetime | None = None,
        delay: Seconds | None = None,
        connection: object = None,
    ) -> bool:
        """See ``Job.submit``."""
        return await self._client.submit(id, args, at, delay, connection)

    @typed_run
    async def run(self, id: RunId, *args: object) -> RunState:
        """See ``Job.run``. The function runs in a child task, which is cancelled with this one."""
        return await self._client.run(id, args)

    def start(self) -> None:
        """Execute runs in tasks of the running loop, and return immediately. Raises as ``Job.start``."""
        tasks = _Tasks(self._job)
        self._start(tasks)
        self._tasks = tasks

    async def close(self) -> None:
        """See ``Job.close``. If you cancel this, the runs in progress continue."""
        self._stop_new_runs()
        if self._served is not None and self._may_wait():
            while self._tasks.tasks:
                await asyncio.wait(self._tasks.tasks)
            await asyncio.wait({asyncio.wrap_future(self._served.gone)}, timeout=SIGN_OFF_S)

    async def __aenter__(self) -> AsyncJob[F_co]:
        self.start()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await.
            self._stop_new_runs()
        else:
            await self.close()


def definition_of(job: Job | AsyncJob) -> Definition:
    """For the parts of tenure that work on a copy of a job, or check its options."""
    return job._job
