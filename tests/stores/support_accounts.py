"""Accounts that have exactly what ``tenure init --print`` prints, and a check that they suffice."""

from __future__ import annotations

import contextlib
import os
from urllib.parse import urlsplit

import tenure
from tenure.jobs import Run
from tenure.stores import lookup
from tests.stores.support_servers import Postgres, Redis
from tests.support import eventually


def printed_setup(url: str, namespace: str | None = None) -> str:
    with contextlib.closing(lookup.find(url, namespace).store()) as store:
        return store.setup()


def _with_user(url: str, credentials: str) -> str:
    parts = urlsplit(url)
    return parts._replace(netloc=f"{credentials}@{parts.netloc.rpartition('@')[2]}").geturl()


def redis_account(server: Redis, url: str, namespace: str | None = None) -> str:
    """Return ``url`` with a new user, whose permissions cover only one namespace."""
    user = f"app-{os.urandom(4).hex()}"
    server.execute(*printed_setup(url, namespace).replace("your_user", f"{user} on >right-horse").split())
    return _with_user(url, f"{user}:right-horse")


def postgresql_account(server: Postgres) -> str:
    """Let an administrator set up a new database, and return its URL with a new role that owns nothing."""
    name = f"app_{os.urandom(4).hex()}"
    server.execute(f"CREATE DATABASE {name}")
    server.execute(f"CREATE ROLE {name} LOGIN")
    url = server.url.removesuffix("postgres") + name
    with server.psycopg.connect(url, autocommit=True) as administrator:
        administrator.execute(
            printed_setup(url).replace("-- If another role runs this: ", "").replace("your_role", name)
        )
    return _with_user(url, name)


def check_leases_and_jobs(url: str, runs: int = 50) -> None:
    """Work off a backlog whose runs take a lock, and then a run that finds the worker idle."""
    done: list[int] = []
    with tenure.connect(url, timeout=30) as coordinator:

        @tenure.job(coordinator, "backlog", concurrency=2)
        def backlog(run: Run, number: int) -> None:
            with tenure.Lock(coordinator, f"item/{number}"):
                run.step("note", lambda key: done.append(number), at_least_once=True)

        backlog.submit_many((str(number), number) for number in range(runs))
        with backlog:
            eventually(lambda: len(done) >= runs, 90, "the backlog is done")
            backlog.submit("last", runs)
            eventually(lambda: not list(coordinator.jobs.runs("backlog")), 90, "all runs have ended")
            assert coordinator.problems() == []
    assert sorted(done) == list(range(runs + 1))
