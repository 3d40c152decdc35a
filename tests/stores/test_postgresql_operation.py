"""Leases, jobs and schedules on PostgreSQL during crashes, backups, configuration changes and other incidents."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.fencing import fence
from tenure.stores.providers import postgresql
from tenure.stores.providers.postgresql.connection import PostgresConnection
from tests.stores.support_memory import epoch_began, expire_soon
from tests.stores.support_memory import leases_outlast_grace as leases_outlast_grace
from tests.stores.support_postgresql import TIMEOUT_S, DurablePostgres
from tests.stores.support_postgresql import patient_cancellation as patient_cancellation
from tests.stores.support_servers import running
from tests.support import eventually
from tests.support.real_time import despite_timeouts
from tests.support.required import library

psycopg = library("postgresql", "psycopg")
server = running(DurablePostgres)


@pytest.fixture
def url(server: DurablePostgres) -> str:
    """A new database and an ordinary role."""
    return server.new_role(server.new_database())


def held(coordinator: tenure.Coordinator, name: str = "job", **options: Any) -> tenure.Lease:
    lease = coordinator.acquire(name, **options)
    assert lease is not None
    return lease


def role(url: str) -> str:
    return url.partition("//")[2].partition("@")[0]


@contextlib.contextmanager
def program(source: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", source, *arguments]) as process:
        try:
            yield process
        finally:
            process.kill()


# Fenced transactions

FREEZING_HOLDER = """
import os, signal, sys, psycopg, tenure, tenure.fencing
url, statement = sys.argv[1:]

def rows():
    yield from [("x" * 1000,)] * 200
    os.kill(os.getpid(), signal.SIGSTOP)

lease = tenure.connect(url).acquire("job", lease_time=60)
with psycopg.connect(url) as connection, connection.cursor() as cursor:
    tenure.fencing.fence(connection, lease)
    # Whether this timeout fires in the middle of a statement depends on the server's version.
    cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
    if statement == "executemany":
        cursor.executemany("INSERT INTO invoices VALUES (%s)", rows())
    else:
        with cursor.copy("COPY invoices FROM STDIN") as copy:
            for row in rows():
                copy.write_row(row)
"""


@pytest.mark.parametrize("revoked", [False, True], ids=["expired", "revoked"])
@pytest.mark.parametrize("statement", ["executemany", "COPY"])
def test_successor_terminates_transaction_frozen_mid_statement(
    server: DurablePostgres, url: str, statement: str, revoked: bool
) -> None:
    server.run(url, "CREATE TABLE invoices (line text)")
    with tenure.connect(url) as coordinator, program(FREEZING_HOLDER, url, statement) as holder:
        assert os.WIFSTOPPED(os.waitpid(holder.pid, os.WUNTRACED)[1])
        if revoked:
            coordinator.revoke("job", force=True)
        else:
            expire_soon(coordinator)
        with held(coordinator, wait_time=20):
            holder.send_signal(signal.SIGCONT)
            assert holder.wait(20) == 1
    assert server.run(url, "SELECT count(*) FROM invoices") == [(0,)]


def test_successor_ends_a_busy_fenced_transaction_only_after_the_lease_has_expired(url: str) -> None:
    with tenure.connect(url) as coordinator, contextlib.closing(psycopg.connect(url)) as connection:
        fence(connection, held(coordinator, lease_time=60))
        assert coordinator.acquire("job", wait_time=0.3) is None
        connection.execute("SELECT")
        with ThreadPoolExecutor(1) as threads:
            busy = threads.submit(connection.execute, "SELECT pg_sleep(60)")
            expire_soon(coordinator)
            assert held(coordinator, wait_time=30).release()
            assert isinstance(busy.exception(), psycopg.OperationalError)


def test_free_slot_is_granted_while_the_other_holders_are_in_fenced_transactions(url: str) -> None:
    with tenure.connect(url) as coordinator, contextlib.ExitStack() as stack:
        for _ in range(7):
            lease = stack.enter_context(held(coordinator, max_leaders=8, auto_extend=True))
            fence(stack.enter_context(psycopg.connect(url)), lease)
        for _ in range(3):
            assert held(coordinator, max_leaders=8).release()


# Crashes, settings and refused logins


@pytest.mark.usefixtures("leases_outlast_grace")
def test_work_that_is_due_after_a_crash_runs(server: DurablePostgres, url: str) -> None:
    ran: list[str] = []
    times: list[datetime] = []
    with tenure.connect(f"{url}?grace=1") as coordinator, contextlib.ExitStack() as stack:
        submitted = tenure.job(coordinator, "submitted")(lambda run: ran.append(run.id))
        scheduled = tenure.job(coordinator, "scheduled", every=6)(lambda run: ran.append("scheduled"))
        schedule = tenure.scheduled(coordinator, "schedule", every=6, catch_up="all")(times.append)
        for each in (submitted, scheduled, schedule):
            stack.enter_context(each)

        def idle() -> bool:
            return "scheduled" in ran and bool(times) and not list(coordinator.jobs.runs("scheduled"))

        eventually(idle, 30.0, "the first scheduled time has run")
        crashing = server.now()
        server.crash_one_backend()
        recovered, before = server.now(), len(times)
        eventually(lambda: len(times) > before and ran.count("scheduled") > 1, 30.0, "the next scheduled time has run")
        submitted.submit("after")
        eventually(lambda: "after" in ran, 30.0, "the submitted run has run")
        with held(coordinator):
            assert crashing < epoch_began(coordinator) < recovered
        first_due = (recovered // 6 + 1) * 6
        eventually(lambda: times[-1].timestamp() >= first_due, 30.0, "the first scheduled time after the crash has run")
        assert first_due in [due.timestamp() for due in times]
        # Crash recovery loses no committed writes, so it opens no incident.
        assert [run for run in coordinator.jobs.runs() if run.state == "failed"] == []
        assert coordinator.jobs.incident() is None
        assert "lost_writes" not in [each.reason for each in coordinator.jobs.state("schedule").skipped]


def test_promises_ignore_a_backup_and_follow_the_settings(server: DurablePostgres, url: str) -> None:
    with server.tool_running("pg_basebackup", "-d", server.url, "-D", "slow", "--checkpoint=fast", "--max-rate=32k"):
        eventually(lambda: len(server.execute("SELECT pid FROM pg_stat_replication")) == 2, 30.0, "the backup runs")
        with tenure.connect(url) as coordinator, held(coordinator, auto_extend=True):
            job = tenure.job(coordinator, "mail")(lambda run: run.step("send", lambda key: None))
            assert job.run("a").state == "done"
            with server.setting("synchronous_commit", "off"):
                eventually(
                    lambda: coordinator.promises.records == "may_lose_writes", 30.0, "records are no longer durable"
                )
            eventually(lambda: coordinator.promises.records == "durable", 30.0, "records are durable again")


@contextlib.contextmanager
def _login_refused(server: DurablePostgres, name: str, how: str) -> Iterator[None]:
    rules = Path(server.home, "data/pg_hba.conf")
    original = rules.read_text()
    if how == "NOLOGIN":
        server.execute(f"ALTER ROLE {name} NOLOGIN")
    else:
        server.execute(f"ALTER ROLE {name} PASSWORD 'changed'")
        rules.write_text(f"host all {name} all {how}\n{original}")
        server.execute("SELECT pg_reload_conf()")
    try:
        yield
    finally:
        rules.write_text(original)
        server.execute(f"ALTER ROLE {name} LOGIN; SELECT pg_reload_conf()")


@pytest.mark.parametrize("how", ["NOLOGIN", "scram-sha-256", "reject"])
def test_schedule_and_job_resume_after_the_role_was_refused(server: DurablePostgres, url: str, how: str) -> None:
    times: list[datetime] = []
    runs: list[str] = []
    with (
        despite_timeouts(lambda: tenure.connect(url.replace("@", ":original@"), timeout=1)) as coordinator,
        tenure.scheduled(coordinator, "schedule", every=0.2)(times.append),
        tenure.job(coordinator, "job", every=0.2, lease_time=1)(lambda run: runs.append(run.id)),
    ):
        eventually(lambda: times and runs, 30.0, "both jobs have run")
        with _login_refused(server, role(url), how):
            until = time.monotonic() + 3.0
            terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s"
            eventually(
                lambda: not server.execute(terminate, [role(url)]) and time.monotonic() > until, 30.0, "3 s pass"
            )
            before = len(times), len(runs)
        eventually(lambda: len(times) > before[0] + 1 and len(runs) > before[1] + 1, 40.0, "both have resumed")


# Connections

DJANGO_WORKER = """
import sys, django, django.conf, django.core.management
port, name, user, max_age = sys.argv[1:]
database = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port, "NAME": name, "USER": user}
django.conf.settings.configure(
    DATABASES={"default": {**database, "CONN_MAX_AGE": int(max_age)}},
    INSTALLED_APPS=["tenure.integrations.django"],
    SILENCED_SYSTEM_CHECKS=["tenure.E002"],
    TENURE={"CONNECT": "database?max_connections=3"},
)
django.setup()
from django.db import connection
from tenure.integrations.django import coordinator, job, scheduled

def note(*arguments):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO calls DEFAULT VALUES")

for number in range(5):
    job(f"job-{number}", cron="0 2 1 1 *")(lambda run: run.step("note", note))
for number in range(3):
    scheduled(f"schedule-{number}", cron="0 2 1 1 *")(lambda due: note())
django.core.management.execute_from_command_line(["manage.py", "tenure", "work"])
"""


@pytest.mark.parametrize("max_age", ["0", "600"])
def test_idle_django_worker_holds_at_most_two_connections(server: DurablePostgres, url: str, max_age: str) -> None:
    pytest.importorskip("django")
    names = [f"job-{number}" for number in range(5)] + [f"schedule-{number}" for number in range(3)]
    server.run(url, "CREATE TABLE calls ()")

    def sessions() -> list[tuple[str]]:
        found: list[tuple[str]] = server.execute(
            "SELECT application_name FROM pg_stat_activity WHERE usename = %s", [role(url)]
        )
        return found

    with program(DJANGO_WORKER, str(server.port), url.rpartition("/")[2], role(url), max_age):
        with tenure.connect(url) as operator:
            eventually(lambda: len(operator.jobs.names()) == 8, 30.0, "the worker has registered everything")
            for name in names:
                operator.jobs.run_now(name)
            eventually(lambda: server.run(url, "SELECT count(*) FROM calls") == [(5 + 3,)], 30.0, "all jobs have run")
        eventually(lambda: set(sessions()) == {("tenure",)}, 10.0, "Django's own connections are closed")
        eventually(lambda: len(sessions()) <= 2, 30.0, "the worker is idle")
        until = time.monotonic() + 6.0

        counts: list[int] = []

        def has_polled() -> bool:
            counts.append(len(sessions()))
            return time.monotonic() > until

        eventually(has_polled, 30.0, "the worker has polled while idle")
        # A call that a pause delays makes the worker open another connection for a second.
        assert statistics.median(counts) <= 2


@pytest.mark.parametrize("limit", [1, 2, 3])
def test_max_connections_is_never_exceeded(url: str, limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    alive: set[object] = set()
    counts = []

    class Counted(PostgresConnection):
        def __init__(self, options: dict[str, Any], closing: threading.Event) -> None:
            alive.add(self)
            counts.append(len(alive))
            super().__init__(options, closing)

        def close(self) -> None:
            super().close()
            alive.discard(self)

    def work(number: int) -> bool:
        with held(coordinator, f"job-{number % 4}", wait_time=60) as lease:
            coordinator.records.put(f"key-{number}", b"", lease=lease)
            return f"key-{number}" in dict(coordinator.records.list("key-"))

    monkeypatch.setattr(postgresql, "PostgresConnection", Counted)
    with (
        tenure.connect(f"{url}?max_connections={limit}") as coordinator,
        ThreadPoolExecutor(12) as threads,
        held(coordinator, "renewed", auto_extend=True) as renewed,
    ):
        assert all(threads.map(work, range(24)))
        renewed.verify()
    assert max(counts) <= limit


@pytest.mark.usefixtures("patient_cancellation")
def test_calls_that_time_out_without_the_standby_do_not_pile_up(server: DurablePostgres, url: str) -> None:
    numbers = itertools.count()

    def attempt(_: int) -> int:
        with pytest.raises((tenure.Unavailable, tenure.Indeterminate)):
            coordinator.acquire(f"job-{next(numbers)}", lease_time=1, timeout=0.2)
        return len(server.backends("wait_event = 'SyncRep'"))

    with ThreadPoolExecutor(4) as threads, contextlib.ExitStack() as stack:
        coordinator = stack.enter_context(tenure.connect(f"{url}?max_connections=3"))
        with server.standby_down():
            assert max(threads.map(attempt, range(40))) <= 3
        assert held(coordinator, "job-0", wait_time=20).release()
        with server.standby_down():
            attempt(0)
            stack.close()
            eventually(lambda: not server.backends(), TIMEOUT_S, "all sessions have ended")
