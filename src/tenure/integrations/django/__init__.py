"""Django: jobs, schedules and leaders, and management commands that never run twice at a time.

Add ``"tenure.integrations.django"`` to ``INSTALLED_APPS``. It imports ``jobs.py`` of each application, and starts nothing.
``settings.TENURE`` says where to connect, such as ``{"CONNECT": "database"}``. Without it, ``TENURE_CONNECT`` counts.

``job``, ``scheduled`` and ``leader`` declare the work. It runs in ``manage.py tenure work``, and in web workers that use ``with_jobs``.
``coordinator`` is for leases, records and electors of your own. It opens at its first use.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, MutableMapping
from importlib import import_module
from typing import Any, Final, TypeAlias, TypeVar, cast

from tenure.core.errors import CoordinationError, UsageError
from tenure.core.limits import RENEWED_LEASE_S
from tenure.core.runtime.extras import extra
from tenure.electors.blocking import LeaderElector
from tenure.electors.options import ElectionOptions
from tenure.electors.results import ActionFailed, LeaseLost, Skipped
from tenure.integrations._environment import Settings, check
from tenure.integrations._threaded import ThreadedApplication
from tenure.integrations._workers import caller
from tenure.jobs.decorators import is_async
from tenure.jobs.definition import Definition

with extra("django"):
    from asgiref.sync import ThreadSensitiveContext, sync_to_async
    from django.apps import apps as registry
    from django.conf import settings
    from django.core.management.base import BaseCommand, CommandError, CommandParser
    from django.db import connections

    from tenure.integrations.django._isolation import leaving_no_transaction, leaving_no_transaction_async
    from tenure.integrations.django._settings import in_tests, project_settings

__all__ = ["LeaderCommand", "coordinator", "job", "leader", "scheduled", "with_jobs"]

EXIT_NOT_LEADER: Final = 75
EXIT_UNAVAILABLE: Final = 69
# How the names begin of tenure's threads, and of those of ``asyncio.to_thread``.
_OUR_THREADS: Final = ("tenure", "asyncio")
# The function in which ``runserver`` imports ``wsgi.py``.
_RUNSERVER: Final = ("django.core.servers.basehttp", "get_internal_wsgi_application")

Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
A = TypeVar("A", bound=Callable[..., Any])


class _ThisThread(threading.local):
    in_call = False


_this_thread: Final = _ThisThread()


class _Project(ThreadedApplication):
    def _settings(self) -> Settings:
        return project_settings()

    def _timezone(self) -> str:
        return settings.TIME_ZONE or "UTC"

    def _adapt(self, job: Definition) -> None:
        job.follows_django, job.is_thread_bound = True, _in_atomic_block

    @contextlib.contextmanager
    def _around(self) -> Iterator[None]:
        # ``job.run`` works in its caller's thread, which may be reading from a cursor.
        if not threading.current_thread().name.startswith(_OUR_THREADS):
            yield
            return
        nested = _this_thread.in_call
        close = _close_stale_connections if nested else _close_connections
        close()
        _this_thread.in_call = True
        try:
            with leaving_no_transaction():
                yield
        finally:
            _this_thread.in_call = nested
            close()

    def _around_loop(self) -> contextlib.AbstractContextManager[object]:
        return self._around()

    @contextlib.asynccontextmanager
    async def _around_async(self) -> AsyncIterator[None]:
        # As for a request: the queries of one call share a thread, and hold up no other call.
        async with ThreadSensitiveContext():
            try:
                async with leaving_no_transaction_async():
                    yield
            finally:
                await sync_to_async(_close_connections)()


def _in_atomic_block() -> bool:
    return any(connection.in_atomic_block for connection in connections.all(initialized_only=True))


def _close_connections() -> None:
    """Close this thread's connections, unless the caller has a transaction open, as a test does.

    ``CONN_MAX_AGE`` is ignored, because this thread may be idle for a day and nothing would close its connection meanwhile.
    """
    if not _in_atomic_block():
        connections.close_all()


def _close_stale_connections() -> None:
    """Between the items of a loop, close the connections that have had an error or are older than ``CONN_MAX_AGE``.

    A ``CONN_MAX_AGE`` of 0 means one connection for each request, and here the whole attempt counts as one.
    """
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block and (
            connection.errors_occurred or connection.settings_dict["CONN_MAX_AGE"] != 0
        ):
            connection.close_if_unusable_or_obsolete()


_project: Final = _Project()
coordinator: Final = _project.coordinator
job: Final = _project.job
scheduled: Final = _project.scheduled
leader: Final = _project.leader


class LeaderCommand(BaseCommand):
    """A management command of which one runs at a time, on all machines together. Write ``handle`` as usual.

    A second call ends with status 75; with ``--wait S`` it waits for its turn first, unless the command has a ``--wait`` of its own.

    Attributes:
        leader_name: the name that is led; by default ``command:`` and the name of the command.
        lease_time: seconds until the lock is free after the command's machine died. The lease is renewed while the command runs.
    """

    leader_name: str | None = None
    lease_time: float = RENEWED_LEASE_S

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        parser = super().create_parser(prog_name, subcommand, **kwargs)
        with contextlib.suppress(argparse.ArgumentError):
            text = "Seconds to wait while another machine runs this command."
            parser.add_argument("--wait", dest="tenure_wait", type=float, default=0.0, metavar="S", help=text)
        return parser

    def execute(self, *args: Any, **options: Any) -> str | None:
        name = self.leader_name or f"command:{self.__module__.rpartition('.')[2]}"
        wait = options.pop("tenure_wait", 0.0)
        try:
            _project._open()
            elector = LeaderElector(
                coordinator, ElectionOptions(wait_time=wait, lease_time=self.lease_time, auto_extend=True)
            )
            ended = elector.run_if_leader_result(name, functools.partial(super().execute, *args, **options))
        except CoordinationError as error:
            raise CommandError(str(error), returncode=EXIT_UNAVAILABLE) from error
        match ended:
            case Skipped(holder=holder):
                raise CommandError(
                    f"This command runs already: {holder or 'another process'} leads {name!r}.",
                    returncode=EXIT_NOT_LEADER,
                )
            case ActionFailed(cause=cause):
                raise cause
            case LeaseLost(cause=cause):
                raise CommandError(f"The lease of {name!r} was lost: the command may run elsewhere now.") from cause
            case _:
                output: str | None = ended.value
                return output


def with_jobs(application: A) -> A:
    """Do the work in this web server's workers: ``application = with_jobs(get_wsgi_application())``, or the same in ``asgi.py``.

    The master process of gunicorn or uWSGI starts nothing, and neither do tests. A worker that stops waits for the functions that run.
    Under a management command other than ``runserver``, the work starts with the first request, so ``check`` and ``shell`` start none.
    Under ASGI, the work starts after the application's own startup, if it has one, and stops before its shutdown.

    Raises:
        UsageError: a bad or missing setting, or tenure is not in ``INSTALLED_APPS``.
    """
    if not registry.is_installed(__name__):
        raise UsageError("tenure is not in INSTALLED_APPS, so it has imported no jobs.py", f'add "{__name__}"')
    if in_tests():
        return application
    if urls := getattr(settings, "ROOT_URLCONF", None):
        # Django would import the views at the first request, which is too late for the work that they declare.
        import_module(urls)
    if not is_async(application):
        if caller("django.core.management", "execute") and not caller(*_RUNSERVER):
            return cast(A, _project._starting_at_first_request(application))
        _project._start_in_each_worker()
        return application
    check(project_settings())

    async def serve(scope: Message, receive: Receive, send: Send) -> None:
        # uvicorn ends without Python's exit handlers, so only a lifespan can wait for the functions.
        if scope["type"] == "lifespan":
            await _lifespan(application, scope, receive, send)
            return
        if not _project._runs and not in_tests():
            # Daphne has no lifespan.
            await asyncio.to_thread(_project._start)
        await application(scope, receive, send)

    return cast(A, serve)


async def _lifespan(application: Callable[..., Awaitable[None]], scope: Message, receive: Receive, send: Send) -> None:
    seen: set[str] = set()

    async def hear() -> Message:
        message = await receive()
        seen.add(message["type"])
        if message["type"] == "lifespan.shutdown":
            await asyncio.to_thread(_project._stop)
        return message

    async def say(message: Message) -> None:
        seen.add(message["type"])
        if message["type"] == "lifespan.startup.complete":
            await asyncio.to_thread(_project._start)
        await send(message)

    try:
        await application(scope, hear, say)
    except Exception:
        # Django raises immediately, because it does not support the lifespan protocol.
        if seen:
            raise
    for event in ("lifespan.startup", "lifespan.shutdown"):
        if event not in seen:
            await hear()
        if f"{event}.failed" in seen:
            return
        if f"{event}.complete" not in seen:
            await say({"type": f"{event}.complete"})
