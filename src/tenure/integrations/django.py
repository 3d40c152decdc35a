"""Django: management commands that never run twice at a time, and periodic work in one web worker."""

from __future__ import annotations

import argparse
import asyncio
import functools
import threading
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Final, TypeAlias

from tenure.core.coordinator import Coordinator
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.runtime.extras import extra
from tenure.electors.blocking import LeaderElector
from tenure.electors.options import ElectionOptions
from tenure.electors.results import ActionFailed, LeaseLost, Skipped
from tenure.integrations._environment import connect_as_configured
from tenure.integrations._workers import in_each_worker
from tenure.jobs import decorator
from tenure.jobs.decorator import Job
from tenure.jobs.schedule import Schedule, leader_scheduled

with extra("django"):
    from asgiref.sync import async_to_sync, iscoroutinefunction
    from django.conf import settings
    from django.core.management.base import BaseCommand, CommandError, CommandParser
    from django.db import close_old_connections, connections
    from django.utils.module_loading import autodiscover_modules

__all__ = ["LeaderCommand", "coordinator", "job", "scheduled", "start_schedules", "with_schedules"]

EXIT_NOT_LEADER: Final = 75
EXIT_UNAVAILABLE: Final = 69

Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
Application: TypeAlias = Callable[..., Awaitable[None]]

_scheduled: list[Callable[[LeaderElector], Schedule | Job]] = []
_started: list[Schedule | Job] = []


@functools.cache
def coordinator() -> Coordinator:
    """The project's coordinator, opened at the first call. It does not wait for the nodes, so that your site starts without them.

    ``settings.TENURE`` has the options of the command line by their names, such as ``{"CONNECT": "127.0.0.1:7101,…", "SECRET_FILE": "…"}``.
    The environment counts where it says nothing: ``TENURE_CONNECT``.
    """
    given = getattr(settings, "TENURE", {})
    return connect_as_configured({f"TENURE_{name}": str(value) for name, value in given.items() if value is not None})


class LeaderCommand(BaseCommand):
    """A management command of which one runs at a time, on all machines together. Write ``handle`` as usual.

    A second call ends with status 75; with ``--wait S`` it waits for its turn first, unless the command has a ``--wait`` of its own.

    Attributes:
        leader_name: the name that is led; by default ``command:`` and the name of the command.
        lease_time: seconds until the name is free after the command's machine died. The lease is renewed while the command runs.
    """

    leader_name: str | None = None
    lease_time: float = 60.0

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        parser = super().create_parser(prog_name, subcommand, **kwargs)
        with suppress(argparse.ArgumentError):
            text = "Seconds to wait while another machine runs this command."
            parser.add_argument("--wait", dest="tenure_wait", type=float, default=0.0, metavar="S", help=text)
        return parser

    def execute(self, *args: Any, **options: Any) -> str | None:
        name = self.leader_name or f"command:{self.__module__.rpartition('.')[2]}"
        wait = options.pop("tenure_wait", 0.0)
        try:
            elector = LeaderElector(coordinator(), ElectionOptions(wait_time=wait, lease_time=self.lease_time, auto_extend=True))
            ended = elector.run_if_leader_result(name, functools.partial(super().execute, *args, **options))
        except CoordinationError as error:
            raise CommandError(str(error), returncode=EXIT_UNAVAILABLE) from error
        match ended:
            case Skipped(holder=holder):
                raise CommandError(f"This command runs already: {holder or 'another process'} leads {name!r}.", returncode=EXIT_NOT_LEADER)
            case ActionFailed(cause=cause):
                raise cause
            case LeaseLost(cause=cause):
                raise CommandError(f"The lease of {name!r} was lost: the command may run elsewhere now.") from cause
            case _:
                output: str | None = ended.value
                return output


def scheduled(
    name: str, *, every: float | timedelta | None = None, cron: str | None = None, **options: Any
) -> Callable[[Callable[[datetime], object]], Callable[[datetime], object]]:
    """Run the function at its times, each time in one of all workers that called ``start_schedules``.

    Write it in ``schedules.py`` of an application. It may be an ``async def``. The arguments are those of ``tenure.leader_scheduled``.
    """

    def register(function: Callable[[datetime], object]) -> Callable[[datetime], object]:
        run = _with_connections(async_to_sync(function) if iscoroutinefunction(function) else function)
        _scheduled.append(lambda elector: leader_scheduled(elector, name, every=every, cron=cron, **options)(run))
        return function

    return register


def job(name: str, *, each: Callable[..., Any] | None = None, **options: Any) -> Callable[[Callable[..., object]], Job]:
    """``tenure.job`` with the project's coordinator. The workers that called ``start_schedules`` work on its runs.

    Write it in ``schedules.py`` of an application. Any code of the project may import the job and call its ``submit``.
    """
    # A QuerySet is read while its connection is looked after.
    page = None if each is None else _with_connections(lambda run, after: list(each(run, after)))

    def register(function: Callable[..., object]) -> Job:
        if iscoroutinefunction(function) or iscoroutinefunction(each):
            raise UsageError(f"job {name!r} was given a coroutine function", "write it with def: Django's workers run it in a thread")
        made = decorator.job(coordinator(), name, each=page, **options)(_with_connections(function))
        _scheduled.append(lambda elector: made)
        return made

    return register


def _with_connections(function: Callable[..., Any]) -> Callable[..., Any]:
    """A thread of Django's has to look after its connections itself."""

    def look_after() -> None:
        # A caller's transaction, such as that of a test, is not ours to end.
        if not any(connection.in_atomic_block for connection in connections.all()):
            close_old_connections()

    def run(*args: object) -> object:
        look_after()
        try:
            # The caller reports a result that shows that the function has not run, such as a generator.
            return function(*args)
        finally:
            look_after()

    return run


def start_schedules() -> None:
    """Start what ``job`` and ``scheduled`` have marked, in ``schedules.py`` of each application. Call it in ``wsgi.py``.

    In the master process of gunicorn or uWSGI it starts nothing: each worker starts the schedules after the fork.
    When a worker exits, it waits for the functions that run.
    """
    _discover()
    in_each_worker(_start)


def with_schedules(application: Application) -> Application:
    """For ``asgi.py``: the same application, with a lifespan that starts the schedules and waits for their functions at its end.

    The schedules start after the application's own startup, if it has one, and stop before its shutdown.
    uvicorn ends without Python's exit handlers, so ``start_schedules`` could not wait there.
    """
    _discover()

    async def serve(scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await _lifespan(application, scope, receive, send)
            return
        # Daphne has no lifespan.
        _start()
        await application(scope, receive, send)

    return serve


async def _lifespan(application: Application, scope: Message, receive: Receive, send: Send) -> None:
    seen: set[str] = set()

    async def hear() -> Message:
        message = await receive()
        seen.add(message["type"])
        if message["type"] == "lifespan.shutdown":
            await asyncio.to_thread(_stop)
        return message

    async def say(message: Message) -> None:
        seen.add(message["type"])
        if message["type"] == "lifespan.startup.complete":
            _start()
        await send(message)

    try:
        await application(scope, hear, say)
    except Exception:
        # Django raises at once: it has no lifespan.
        if seen:
            raise
    for event in ("lifespan.startup", "lifespan.shutdown"):
        if event not in seen:
            await hear()
        if f"{event}.failed" in seen:
            return
        if f"{event}.complete" not in seen:
            await say({"type": f"{event}.complete"})


def _discover() -> None:
    """Import the schedules, and raise for bad arguments or settings. uWSGI would only print an error that comes after the fork."""
    autodiscover_modules("schedules")
    _make()


def _make() -> list[Schedule | Job]:
    return [make(LeaderElector(coordinator(), ElectionOptions(auto_extend=True))) for make in _scheduled]


def _start() -> None:
    if _started or not _scheduled:
        return
    _started.extend(_make())
    # Handlers of ``atexit`` come too late: by then a function could use no thread pool, and start no thread.
    threading._register_atexit(_stop)  # type: ignore[attr-defined]
    for schedule in _started:
        schedule.start()


def _stop() -> None:
    # No schedule may begin a run while this waits for another one.
    for schedule in _started:
        schedule._stop_new_runs()
    while _started:
        _started.pop().close()
