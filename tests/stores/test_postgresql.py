"""PostgreSQL as the store, against a real server."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.fencing import fence
from tenure.stores import connect, lookup
from tenure.testing import StoreContract
from tenure.types import Extended
from tests.stores.support_kills import one_holder_at_a_time
from tests.stores.support_servers import PgBouncer, Postgres, running
from tests.support import eventually
from tests.support_required import library

psycopg = library("postgresql", "psycopg")
server = running(Postgres)
_databases = itertools.count()


@pytest.fixture
def url(server: Postgres) -> str:
    """A database that tenure has never used."""
    name = f"shop{next(_databases)}"
    server.ask(f"CREATE DATABASE {name}")
    return server.url.removesuffix("postgres") + name


def held(coordinator: tenure.Coordinator, name: str = "job", **options: Any) -> tenure.Lease:
    lease = coordinator.acquire(name, **options)
    assert lease is not None
    return lease


class TestDirect(StoreContract):
    @pytest.fixture
    def store_url(self, server: Postgres) -> str:
        return server.url.replace("postgresql:", "postgresql+psycopg:")


class TestBehindPgBouncer(StoreContract):
    @pytest.fixture(scope="class")
    @classmethod
    def store_url(cls, server: Postgres) -> Iterator[str]:
        with PgBouncer(server).running() as pooler:
            yield pooler.url

    def test_pooler_is_noticed_and_waiters_poll(self, store_url: str) -> None:
        with tenure.connect(store_url) as one, tenure.connect(store_url) as other:
            assert one.promises.wakes == "poll"
            assert "pooler" in one.promises.warnings[0]
            first = held(one, lease_time=0.3)
            with held(other, wait_time=10) as second:
                assert (first.remaining(), second.token > first.token) == (0, True)


def test_one_holder_under_kills_and_a_crash_of_the_server(server: Postgres, url: str, tmp_path: Path) -> None:
    one_holder_at_a_time(f"{url}?grace=1", tmp_path, server.restart)


def test_twenty_first_users_get_their_leases_at_once(url: str) -> None:
    def first_use(number: int) -> bool:
        with tenure.connect(url, timeout=20) as coordinator:
            return held(coordinator, f"job-{number}", timeout=10).release()

    with ThreadPoolExecutor(20) as threads:
        assert all(threads.map(first_use, range(20)))


def test_account_that_may_not_create_tables_is_shown_sql_that_works(server: Postgres, url: str) -> None:
    server.ask("CREATE ROLE guest LOGIN")
    guest = url.replace("shop@", "guest@")
    with psycopg.connect(url, autocommit=True) as administrator:
        administrator.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        with pytest.raises(tenure.UsageError, match="CREATE TABLE tenure_documents"):
            tenure.connect(guest)
        sql = subprocess.check_output([sys.executable, "-m", "tenure", "init", "--connect", guest, "--print"], text=True)
        administrator.execute(sql.replace("-- If another role runs this: ", "").replace("your_role", "guest"))
    with tenure.connect(guest) as coordinator:
        assert held(coordinator, timeout=2).release()


def test_holder_keeps_its_name_through_truncate(url: str) -> None:
    with tenure.connect(f"{url}?grace=1.5") as one, tenure.connect(f"{url}?grace=1.5") as other, held(one, auto_extend=True) as lease:
        with psycopg.connect(url) as connection:
            connection.execute("TRUNCATE tenure_documents")
        assert other.acquire("job") is None
        lease.verify()


@pytest.mark.long
def test_server_that_hangs_is_unavailable_and_a_new_connection_recovers(server: Postgres, url: str) -> None:
    with tenure.connect(url, timeout=3) as coordinator, held(coordinator, lease_time=2, auto_extend=True) as lease:
        query = "SELECT pid FROM pg_stat_activity WHERE datname = %s AND query NOT LIKE 'LISTEN%%' AND query <> ''"
        frozen = [pid for (pid,) in server.ask(query, [url.rpartition("/")[2]])]
        with contextlib.ExitStack() as stack:
            for pid in frozen:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
                    stack.callback(os.kill, pid, signal.SIGCONT)
            assert not lease.lost.wait(2.5)


@pytest.mark.long
def test_promoted_replica_that_lags_grants_no_held_name(server: Postgres) -> None:
    with Postgres().running() as primary:
        connect.examine(lookup.find(f"{primary.url}?grace=2"), 5.0)
        with Postgres(primary).running() as replica:
            with pytest.raises(tenure.Unavailable, match="replica"):
                tenure.connect(replica.url, timeout=0.5)
            replica.stop()
            with tenure.connect(f"{primary.url}?grace=2") as one:
                lease = held(one, auto_extend=True)
                primary.stop()
                replica.start()
                replica.ask("SELECT pg_promote()")
                with tenure.connect(f"{replica.url}?grace=2") as other, held(other) as successor:
                    assert (lease.remaining(), successor.token > lease.token) == (0, True)


@contextlib.contextmanager
def _transaction(library: str, url: str) -> Iterator[Any]:
    if library == "psycopg":
        with psycopg.connect(url) as connection:
            yield connection
        return
    sqlalchemy, orm = pytest.importorskip("sqlalchemy"), pytest.importorskip("sqlalchemy.orm")
    engine = sqlalchemy.create_engine(url.replace("postgresql:", f"postgresql+{library.split('-')[1]}:"), poolclass=sqlalchemy.NullPool)
    with orm.Session(engine) if library.startswith("session") else engine.begin() as connection:
        yield connection


@pytest.mark.parametrize("library", ["psycopg", "engine-psycopg", "session-psycopg2"])
def test_successor_waits_for_a_fenced_transaction_and_the_next_one_is_refused(url: str, library: str) -> None:
    with tenure.connect(url, namespace="shop") as one, tenure.connect(url, namespace="shop") as other:
        lease = held(one)
        with _transaction(library, url) as connection:
            fence(connection, lease)
            assert isinstance(lease.extend(), Extended)
            other.revoke("job", force=True)
            with pytest.raises((tenure.Unavailable, tenure.Indeterminate)):
                other.acquire("job", timeout=0.2)
        with held(other, wait_time=5), pytest.raises(tenure.FencedError), _transaction(library, url) as connection:
            fence(connection, lease)


def test_fence_refuses_a_holder_that_does_not_know_of_its_loss(url: str) -> None:
    with tenure.connect(url) as coordinator, held(coordinator) as lease, psycopg.connect(url) as connection:
        connection.execute("DELETE FROM tenure_documents WHERE key = 'n/job'")
        with pytest.raises(tenure.FencedError):
            fence(connection, lease)
        connection.rollback()


def test_frozen_transaction_is_ended_after_the_lease_time(url: str) -> None:
    with tenure.connect(url) as one, contextlib.closing(psycopg.connect(url)) as connection:
        fence(connection, held(one, lease_time=0.5))
        with held(one, wait_time=10), pytest.raises(psycopg.Error):
            connection.commit()


def test_fence_outside_a_transaction_is_refused(url: str) -> None:
    with tenure.connect(url) as coordinator, held(coordinator) as lease, psycopg.connect(url, autocommit=True) as connection:
        with pytest.raises(tenure.UsageError, match="outside a transaction"):
            fence(connection, lease)
        with tenure.local() as local, held(local) as elsewhere, pytest.raises(tenure.UsageError, match="does not work on local"):
            fence(connection, elsewhere)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_fence_in_an_async_session(url: str, driver: str) -> None:
    for needed in ("greenlet", driver):
        pytest.importorskip(needed)
    sqlalchemy = pytest.importorskip("sqlalchemy.ext.asyncio")

    async def check(lease: tenure.Lease, isolation: str) -> None:
        engine = sqlalchemy.create_async_engine(url.replace("postgresql:", f"postgresql+{driver}:"), isolation_level=isolation)
        try:
            async with sqlalchemy.AsyncSession(engine) as session:
                await session.run_sync(fence, lease)
        finally:
            await engine.dispose()

    with tenure.connect(url) as coordinator, held(coordinator) as lease:
        asyncio.run(check(lease, "READ COMMITTED"))
        with pytest.raises(tenure.UsageError, match="outside a transaction"):
            asyncio.run(check(lease, "AUTOCOMMIT"))
    with pytest.raises(tenure.FencedError):
        asyncio.run(check(lease, "READ COMMITTED"))


DJANGO = """
import sys, django.conf, pytest, tenure, tenure.fencing
from django.db import connection, transaction
database = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "USER": "shop", "PORT": sys.argv[2], "NAME": sys.argv[3]}
django.conf.settings.configure(DATABASES={"default": database})
with tenure.connect(sys.argv[1]).acquire("job") as lease:
    with transaction.atomic():
        tenure.fencing.fence(connection, lease)
    with pytest.raises(tenure.UsageError):
        tenure.fencing.fence(connection, lease)
with pytest.raises(tenure.FencedError), transaction.atomic():
    tenure.fencing.fence(connection, lease)
assert not [name for name in sys.modules if name.startswith("tenure.cluster")], "a store needs no raft code"
"""


def test_fence_in_django(server: Postgres, url: str) -> None:
    pytest.importorskip("django")
    subprocess.run([sys.executable, "-c", DJANGO, url, str(server.port), url.rpartition("/")[2]], check=True)


def test_connections_are_few_and_end_with_the_coordinator(server: Postgres, url: str) -> None:
    def connections() -> int:
        return len(server.ask("SELECT pid FROM pg_stat_activity WHERE datname = %s", [url.rpartition("/")[2]]))

    with tenure.connect(url) as coordinator, ThreadPoolExecutor(16) as threads:
        assert all(threads.map(lambda number: held(coordinator, f"job-{number % 8}", wait_time=20).release(), range(64)))
        assert 1 <= connections() <= 5
    eventually(lambda: connections() == 0, 5.0, "all connections have ended")
