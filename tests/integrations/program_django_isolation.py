"""Check that the runs of Django jobs do not leak state to each other.

This is a separate program because Django's settings are global.
"""

from __future__ import annotations

import sys
from typing import Any

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.db.backends.signals import connection_created
from django.utils import timezone, translation

from tenure.integrations.django import _project, coordinator, job
from tenure.testing import eventually
from tests.integrations.support_job_options import TIMEOUT_S, Options, wait_until_done
from tests.jobs.support_jobs import QUICK

CLEAN = ("de", "Europe/Berlin", True, False, 0)
seen: list[tuple[object, ...]] = []
errors: list[str] = []
opened: list[Any] = []


def note_connection(connection: Any, **_: object) -> None:
    opened.append(connection.connection)


def is_closed(raw: Any) -> bool:
    try:
        return bool(raw.total_changes < 0)
    except connection.Database.ProgrammingError:
        return True


def check_and_pollute(run: Any) -> None:
    """Record the thread's Django state, then change it.

    The first attempt also leaves a transaction open: a normal one, a broken one, or one started without ``atomic``.
    """
    with connection.cursor() as cursor:
        (rows,) = cursor.execute("SELECT count(*) FROM uncommitted").fetchone()
    language, zone = translation.get_language(), timezone.get_current_timezone_name()
    seen.append((language, zone, connection.get_autocommit(), connection.in_atomic_block, rows))
    translation.activate("fr")
    timezone.activate("Asia/Seoul")
    if run.attempt == 1:
        transaction.set_autocommit(False) if run.id == "c" else transaction.atomic().__enter__()
        connection.cursor().execute("INSERT INTO uncommitted VALUES (1)")
        if run.id == "b":
            transaction.set_rollback(True)


async def check_and_pollute_async(run: Any) -> None:
    await sync_to_async(check_and_pollute)(run)


def main() -> None:
    settings.configure(
        INSTALLED_APPS=["tenure.integrations.django"],
        DATABASES={
            "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1], "OPTIONS": {"timeout": 60}}
        },
        LANGUAGE_CODE="de",
        TIME_ZONE="Europe/Berlin",
        TENURE={"CONNECT": "local"},
    )
    django.setup()
    connection.cursor().execute("CREATE TABLE uncommitted (value integer)")
    connection_created.connect(note_connection)
    shared = {"concurrency": 1, "on_error": lambda run, error: errors.append(str(error)), **QUICK}
    functions = (check_and_pollute, check_and_pollute_async)
    jobs = [job(each.__name__, **shared)(each) for each in functions]
    options = Options(job, coordinator)
    options.check_with_driver()
    _project._start()
    options.check_with_workers()

    for each in jobs:
        wait_until_done(coordinator, each, "abc")
    assert seen == [CLEAN] * (2 * 5), seen
    assert len(errors) == 2 * 2, errors
    assert all("its writes were rolled back" in error for error in errors), errors
    eventually(lambda: all(map(is_closed, opened)), TIMEOUT_S)


if __name__ == "__main__":
    main()
