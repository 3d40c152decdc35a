"""A process that runs a printed program. It asks the ``World`` for the time, and for the outcome of each round."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import random
import smtplib
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterator
from datetime import date
from multiprocessing.connection import Connection
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

import django
from django.conf import settings
from django.core.management import execute_from_command_line
from fastapi import FastAPI
from fastapi.testclient import TestClient

import tenure
from tenure.integrations import flask, starlette
from tenure.jobs.worker import dispatcher
from tests.docs.markdown import mail_helper
from tests.docs.printed.simulated_time import scheduler

MAILER = mail_helper()["mailer.py"]
READERS_MODULES = ("shop", "shop.models", "shop.tasks", "services", "stage", "stripe")


class Returned(BaseException):
    """Makes the printed function return, as when its stream has ended."""


class KeptConnection(sqlite3.Connection):
    def close(self) -> None:
        """Stay open, because connecting would take most of a test's time."""


class Replica:
    def __init__(self, descriptor: int) -> None:
        self._world = Connection(descriptor)
        self._names: dict[str, Any] = {}

    def run(self) -> None:
        directory, number, source, scheduler.epoch, scheduler.now = self._world.recv()
        scheduler.sleep_until = self._sleep_until
        os.chdir(directory)
        os.dup2(os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT), 2)
        logging.basicConfig(level="INFO", format=f"replica {number}: %(message)s")
        sys.argv = ["program", str(number)]
        random.seed(number)
        vars(os).update(urandom=random.randbytes)
        configure()
        self._names = {
            "__name__": "__main__",
            "tenure": tenure,
            "coordinator": tenure.connect(),
            "Returned": Returned,
            "WORK": self._work,
            "ASYNC_WORK": self._async_work,
            "serve": serve,
            "repeat": repeat,
            "QUIET_PSYCOPG": quiet_psycopg(),
            "post": lambda app, route: TestClient(app).post(app.url_path_for(route.__name__, item=1)),
            "tell": self._ask,
        }
        exec(compile(source, "program", "exec", dont_inherit=True), self._names)
        self._ask("exit")

    def _ask(self, *message: object) -> Any:
        try:
            self._world.send(message)
            return self._world.recv()
        except (EOFError, OSError):
            # This is how the process is killed.
            os._exit(1)

    def _sleep_until(self, until: float) -> None:
        scheduler.now, signals = self._ask("sleep", until)
        scheduler.signals.extend(signals)

    @contextlib.contextmanager
    def _round(self, *arguments: object) -> Iterator[float]:
        # After a freeze, the work wakes before tenure's own threads, which is the worst order.
        scheduler.favorite = threading.get_ident()
        lease = tenure.current_lease(self._names.get("LEASE"))
        held = (f"{lease.name}#{lease.slot}", lease.token) if lease else ("no lease", 0)
        number, seconds, behavior = self._ask("begin", *held, [each for each in arguments if isinstance(each, date)])
        succeeded = False
        try:
            yield seconds
            if behavior == "raises":
                raise ConnectionError("the work has failed")
            succeeded = True
            if behavior == "returns":
                raise Returned
        finally:
            self._ask("end", number, succeeded)

    def _work(self, *args: object, **kwargs: object) -> tuple[()]:
        with self._round(*args, *kwargs.values()) as seconds:
            time.sleep(seconds)
        return ()

    async def _async_work(self, *args: object, **kwargs: object) -> None:
        with self._round(*args, *kwargs.values()) as seconds:
            await asyncio.sleep(seconds)


def set_up_django() -> None:
    settings.configure(
        INSTALLED_APPS=["tenure.integrations.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        TIME_ZONE="Europe/Berlin",
        EMAIL_BACKEND="django.core.mail.backends.dummy.EmailBackend",
        LOGGING_CONFIG=None,
    )
    django.setup()


def configure() -> None:
    """Provide what the pages leave to the reader: a backend and the reader's own modules."""
    os.environ["TENURE_CONNECT"] = os.environ["DATABASE_URL"] = "sqlite:///tenure.db"
    connection = sqlite3.connect("tenure.db", factory=KeptConnection, isolation_level=None, check_same_thread=False)
    connection.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")
    vars(sqlite3).update(connect=lambda *args, **kwargs: connection)
    # Look for runs as rarely as on a backend with notifications, which makes a simulated hour much cheaper.
    vars(dispatcher).update(POLL_MIN_S=dispatcher.POLL_S)
    vars(smtplib).update(SMTP=MagicMock())
    shop = MagicMock(app=FastAPI(), jobs=starlette.Tenure())
    shop.list_tenants = shop.tenants_in = lambda *_: ["acme", "globex"]
    shop.customer_ids = lambda: [1]
    shop.Stock.objects.values_list.return_value = [1]
    shop.sql = lambda *_: ["acme"]
    shop.CUSTOMERS = [1]
    shop.get_session = lambda: shop.session
    sys.modules.update(dict.fromkeys(READERS_MODULES, shop))
    sys.modules["mailer"] = mailer = ModuleType("mailer")
    exec(MAILER, vars(mailer))


def quiet_psycopg() -> MagicMock:
    """Return a stand-in for psycopg, whose connections never get a notification."""

    def notifies(timeout: float, stop_after: int) -> Iterator[object]:
        time.sleep(timeout)
        yield from ()

    psycopg = MagicMock()
    psycopg.connect.return_value = contextlib.nullcontext(MagicMock(notifies=notifies))
    return psycopg


def serve(services: list[Any], owner: object, coordinator: tenure.Coordinator) -> None:
    """Run services until SIGTERM, in the way of the framework whose decorator has declared them."""

    async def lifespan(application: starlette.Tenure) -> None:
        async with application.lifespan():
            await tenure.aio.serve()

    if isinstance(owner, starlette.Tenure):
        asyncio.run(lifespan(owner))
    elif isinstance(owner, flask.Tenure):
        with contextlib.suppress(SystemExit):
            owner._app.cli.main(["tenure", "work"])
    elif owner is not tenure:
        with contextlib.suppress(SystemExit):
            execute_from_command_line(["manage.py", "tenure", "work"])
    elif inspect.iscoroutinefunction(services[0].close):
        asyncio.run(tenure.aio.serve(coordinator, *services))
    else:
        tenure.serve(coordinator, *services)


def repeat(call: Callable[[], object], pause_s: float = 1) -> None:
    """Make a call again and again, like the requests to a web server."""
    while True:
        try:
            if inspect.iscoroutine(result := call()):
                asyncio.run(result)
        except Exception:
            logging.exception("The call has failed")
        time.sleep(pause_s)
