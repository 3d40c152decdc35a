"""What all web frameworks share: the three decorators, and how their work starts and stops."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import timezone, tzinfo
from typing import Any, Literal, NoReturn, Protocol, TypeVar, overload

from tenure._connect import awaitable
from tenure.core import arguments
from tenure.core.arguments import Seconds
from tenure.core.coordinator import Coordinator
from tenure.core.errors import UsageError
from tenure.core.limits import RENEWED_LEASE_S
from tenure.core.runtime.forks import PerProcess
from tenure.electors.callables import check_async, check_sync
from tenure.electors.options import ElectionOptions
from tenure.integrations._environment import Settings, connect_as_configured
from tenure.integrations._leader import Leader, on_a_thread
from tenure.jobs.decorators import AsyncJob, IsLoop_co, Job, decorator, definition_of, is_async
from tenure.jobs.definition import DEFAULT_ZONE, Definition, JobSettings, LoopSettings, ScheduleSettings, takes
from tenure.jobs.signatures import typed_for_loops

F = TypeVar("F", bound=Callable[..., object])
CoroutineF = TypeVar("CoroutineF", bound=Callable[..., Coroutine[Any, Any, object]])


class JobDecorator(Protocol[IsLoop_co]):
    # The first matches a function whose return type is unknown, so that it may be of either kind.
    @overload
    def __call__(self, function: Callable[..., NoReturn], /) -> Any: ...
    # The others overlap, because a coroutine is an object, too.
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self: JobDecorator[Literal[True]], function: Callable[..., Coroutine[Any, Any, object]], /
    ) -> AsyncJob: ...
    @overload
    def __call__(self: JobDecorator[Literal[True]], function: Callable[..., object], /) -> Job: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, function: CoroutineF, /) -> AsyncJob[CoroutineF]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, function: F, /) -> Job[F]: ...


class Application(ABC):
    """The jobs, schedules and leaders of one application. Declaring them reads no setting, opens nothing and starts nothing.

    Attributes:
        coordinator: for leases, records and electors of your own; ``coordinator.aio`` in a coroutine. It opens at its first use.
    """

    def __init__(self, node_id: str | None = None) -> None:
        self.coordinator = Coordinator(None, lambda: connect_as_configured(self._settings(), self._role)._backend)
        self._role = "client"
        self._node_id = node_id
        self._names: list[str] = []
        self._jobs: list[Job | AsyncJob] = []
        self._leaders: dict[str, Leader] = {}
        self._excluded: frozenset[str] = frozenset()
        self._runs = False
        self._in_use = PerProcess(threading.Lock)

    # What differs between the frameworks.

    @abstractmethod
    def _settings(self) -> Settings: ...

    def _timezone(self) -> str | tzinfo:
        return timezone.utc

    def _adapt(self, job: Definition) -> None:
        """Set what else the framework needs in the definition of each job."""
        return

    def _around(self) -> AbstractContextManager[object]:
        """Surrounds each call of a plain function."""
        return contextlib.nullcontext()

    def _around_loop(self) -> AbstractContextManager[object]:
        """Surrounds all calls that one attempt of a plain job's loop makes."""
        return contextlib.nullcontext()

    @contextlib.asynccontextmanager
    async def _around_async(self) -> AsyncIterator[None]:
        with self._around():
            yield

    # The decorators.

    @typed_for_loops(LoopSettings, JobDecorator[Literal[True]])
    @takes(JobSettings)
    def job(self, name: str, settings: JobSettings) -> JobDecorator[Literal[False]]:
        """Make the function a job: whichever process is alive finishes each run. The arguments and errors are those of ``tenure.job``.

        A ``def`` runs on a thread, and becomes a ``Job``. An ``async def`` runs in the event loop, and becomes an ``AsyncJob``.
        ``timezone`` is UTC by default, or Django's ``TIME_ZONE``.
        """

        def decorate(function: Any) -> Any:
            awaited, each = is_async(function), settings.each
            if is_async(each) and not awaited:
                raise UsageError(f"job {name!r} is a def, but its each is an async def", "write both in the same way")
            return self._add(
                name, replace(settings, each=self._pages(each, awaited) if callable(each) else each), function
            )

        _check_name(name, "job")
        return decorate

    @takes(ScheduleSettings)
    def scheduled(self, name: str, settings: ScheduleSettings) -> Callable[[F], F]:
        """Call ``function(due)`` on a schedule, each time in at most one process. The function stays as it is, so a test can call it.

        The arguments and errors are those of ``tenure.scheduled``. ``timezone`` is UTC by default, or Django's ``TIME_ZONE``.
        """

        def decorate(function: F) -> F:
            self._add(name, settings, function)
            return function

        _check_name(name, "scheduled")
        return decorate

    def _add(
        self, name: str, settings: JobSettings | ScheduleSettings, function: Callable[..., object]
    ) -> Job | AsyncJob:
        if settings.timezone is DEFAULT_ZONE:
            settings = replace(settings, timezone=self._timezone())
        kind: Any = AsyncJob if is_async(function) else Job
        if callable(settings.on_error):
            settings = replace(settings, on_error=self._error_handler(settings.on_error, is_async(function)))
        made: Job | AsyncJob = decorator(kind, self.coordinator, name, settings)(self._wrapped(function))
        if isinstance(made, Job):
            definition_of(made).around_loop = self._around_loop
        self._adapt(definition_of(made))
        self._declare(name)
        self._jobs.append(made)
        return made

    def leader(self, name: str, *, lease_time: Seconds = RENEWED_LEASE_S) -> Callable[[F], F]:
        """Run the function in the one process that leads ``name``. The function stays as it is, so a test can call it.

        An ``async def`` takes no argument. It is cancelled when the process leads no more.
        A ``def`` runs on a thread, and gets a ``threading.Event``. It must return soon after that is set.

        If the function returns, the process remains the leader. If it raises, the process steps down and retries after a pause.

        Args:
            lease_time: seconds until another process takes over after a machine died. The lease is renewed.

        Raises:
            UsageError: a bad argument, or a function with other parameters.
        """

        def decorate(function: F) -> F:
            wrapped = self._wrapped(function)
            if is_async(function):
                check_async(function)
                _check_parameters(name, function, (), "an async def takes none: it is cancelled at the end")
            else:
                check_sync(function)
                _check_parameters(
                    name, function, (threading.Event(),), "write def work(stop), and loop with: while not stop.wait(1)"
                )
                wrapped = on_a_thread(name, wrapped)
            leader = Leader(name, wrapped, self._options(lease_time))
            self._declare(name)
            self._leaders[name] = leader
            return function

        _check_name(name, "leader")
        return decorate

    def _options(self, lease_time: Seconds) -> ElectionOptions:
        return ElectionOptions(lease_time=lease_time, node_id=self._node_id)

    def _declare(self, name: str) -> None:
        if self._runs:
            raise UsageError(
                f"{name!r} is declared after the work has started, so it would never run", "import its module earlier"
            )
        if name in self._names:
            raise UsageError(f"{name!r} is declared twice", "use a different name for each job, schedule and leader")
        self._names.append(name)

    def _wrapped(self, function: Any) -> Any:
        if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            # Whoever gets it refuses it.
            return function

        async def call_async(*args: object) -> object:
            async with self._around_async():
                return await function(*args)

        def call(*args: object) -> object:
            with self._around():
                return function(*args)

        return functools.wraps(function)(call_async if is_async(function) else call)

    def _error_handler(self, on_error: Callable[..., object], awaited: bool) -> Any:
        wrapped = self._wrapped(on_error)
        return functools.partial(asyncio.to_thread, wrapped) if awaited and not is_async(on_error) else wrapped

    def _pages(self, each: Callable[..., Any], awaited: bool) -> Any:
        if is_async(each):
            return self._wrapped(each)

        def page(run: object, after: object) -> Any:
            # A lazy query is read while it has its connection.
            with self._around():
                found = each(run, after)
                return found if isinstance(found, Awaitable) else list(found)

        async def page_async(run: object, after: object) -> Any:
            found = await asyncio.to_thread(page, run, after)
            return await found if isinstance(found, Awaitable) else found

        return page_async if awaited else page

    # Running.

    @contextlib.asynccontextmanager
    async def _connected(self) -> AsyncIterator[None]:
        """Open the coordinator, and close it at the end. Its next use opens it again, as the next test needs it."""
        in_use = self._in_use.get()
        if not in_use.acquire(blocking=False):
            raise UsageError("this application's work runs already", "start it in one place")
        try:
            await awaitable(self._open)()
            try:
                yield
            finally:
                await self.coordinator.aio.close()
                self.coordinator._backends.reopen()
        finally:
            in_use.release()

    def _open(self) -> Coordinator:
        self.coordinator._backends.get()
        return self.coordinator

    def _disconnect(self) -> None:
        """Let the next use of the coordinator read the settings again. Work that runs keeps its connection."""
        if not self._runs:
            self.coordinator.close(limit=0)
            self.coordinator._backends.reopen()

    @contextlib.asynccontextmanager
    async def _working(self) -> AsyncIterator[None]:
        """Do all work during the block. At its end, nothing new begins, leaders stop, and what runs may finish."""
        things: list[Any] = [job for job in self._jobs if definition_of(job).name not in self._excluded]
        leading: list[asyncio.Task[None]] = []
        self._runs = True
        try:
            for thing in things:
                thing.start()
            for name, leader in self._leaders.items():
                if name not in self._excluded:
                    leading.append(asyncio.create_task(leader.lead(self.coordinator.aio), name=f"tenure {name}"))
            yield
        finally:
            for thing in things:
                thing._stop_new_runs()
            for task in leading:
                task.cancel()
            for thing in things:
                await (thing.close() if inspect.iscoroutinefunction(thing.close) else asyncio.to_thread(thing.close))
            if leading:
                await asyncio.wait(leading)
            for job in self._jobs:
                job._renew()
            self._runs = False


def _check_name(name: object, kind: str) -> None:
    if callable(name):
        raise UsageError(f"{kind} needs a name", f'write @{kind}("a-name")')
    arguments.name(name)


def _check_parameters(name: str, function: Callable[..., object], args: tuple[object, ...], hint: str) -> None:
    try:
        inspect.signature(function, follow_wrapped=False).bind(*args)
    except TypeError:
        raise UsageError(f"the function of leader {name!r} has the wrong parameters", hint) from None
