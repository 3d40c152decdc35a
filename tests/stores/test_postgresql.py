"""PostgreSQL as the store, against a real server."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

import pytest
import trustme

import tenure
from tenure.errors import AuthenticationError
from tenure.fencing import fence
from tenure.stores import connect, lookup
from tenure.testing import StoreContract
from tenure.types import Extended
from tests.electors.support_forms import failing
from tests.stores.support_accounts import postgresql_account
from tests.stores.support_kills import check_mutual_exclusion
from tests.stores.support_memory import expire_soon
from tests.stores.support_memory import frequent_renewals as frequent_renewals
from tests.stores.support_postgresql import patient_cancellation as patient_cancellation
from tests.stores.support_servers import PgBouncer, Postgres, running
from tests.support import eventually
from tests.support.real_time import despite_timeouts, refusal, wait_for_renewal
from tests.support.required import library

psycopg = library("postgresql", "psycopg")
server = running(Postgres)
_databases = itertools.count()


@pytest.fixture
def url(server: Postgres) -> str:
    """The URL of a new database that tenure has never used."""
    name = f"shop{next(_databases)}"
    server.execute(f"CREATE DATABASE {name}")
    return server.url.removesuffix("postgres") + name


def held(coordinator: tenure.Coordinator, name: str = "job", **options: Any) -> tenure.Lease:
    lease = coordinator.acquire(name, **options)
    assert lease is not None
    return lease


@pytest.mark.quick
class TestDirect(StoreContract):
    @pytest.fixture(scope="class")
    @classmethod
    def store_url(cls, server: Postgres) -> str:
        return postgresql_account(server).replace("postgresql:", "postgresql+psycopg:")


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
    check_mutual_exclusion(f"{url}?grace=1", tmp_path, server.restart)


def test_twenty_clients_can_initialize_concurrently(url: str) -> None:
    def first_use(number: int) -> bool:
        with tenure.connect(url, timeout=60) as coordinator:
            return held(coordinator, f"job-{number}").release()

    with ThreadPoolExecutor(20) as threads:
        assert all(threads.map(first_use, range(20)))


def test_role_that_may_not_create_the_schema_needs_one_statement(server: Postgres, url: str) -> None:
    server.execute('CREATE ROLE "web-app" LOGIN')
    own = url.replace("shop@", "web-app@")
    statement = 'CREATE SCHEMA tenure AUTHORIZATION "web-app"'
    with pytest.raises(tenure.UsageError, match=statement):
        tenure.connect(own)
    with psycopg.connect(url) as administrator:
        administrator.execute(statement)
    with tenure.connect(own) as coordinator:
        assert held(coordinator).release()


def test_unprivileged_account_works_after_setup_sql(server: Postgres, url: str) -> None:
    server.execute("CREATE ROLE guest LOGIN")
    guest = url.replace("shop@", "guest@")
    with psycopg.connect(url, autocommit=True) as administrator:
        sql = subprocess.check_output(
            [sys.executable, "-m", "tenure", "init", "--connect", guest, "--print"], text=True
        )
        administrator.execute(sql)
        with pytest.raises(tenure.UsageError, match="permission denied") as raised:
            tenure.connect(guest)
        for grant in raised.value.hint.splitlines()[1:]:
            assert grant in sql
            administrator.execute(grant.replace("your_role", "guest"))
    with tenure.connect(guest) as coordinator:
        assert held(coordinator).release()


def test_connection_limit_does_not_trigger_run_anyway(server: Postgres, url: str) -> None:
    server.execute("CREATE ROLE limited LOGIN IN ROLE shop")
    with tenure.connect(url.replace("shop@", "limited@"), timeout=0.5, wait=False) as coordinator:
        server.execute("ALTER ROLE limited CONNECTION LIMIT 0")
        run_anyway = tenure.leader_only(tenure.LeaderElector(coordinator), "job", failure_mode="run_anyway")
        refusal(run_anyway(lambda: failing(TimeoutError("ran anyway"))), "too many connections")
        server.execute("ALTER ROLE limited CONNECTION LIMIT 1")
        assert coordinator.records.put("key", b"", timeout=30)


def test_listener_does_not_take_the_last_connection(
    server: Postgres, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "tenure")
    server.execute("CREATE ROLE crowded LOGIN IN ROLE shop CONNECTION LIMIT 1")
    with (
        tenure.connect(url.replace("shop@", "crowded@")) as coordinator,
        psycopg.connect(url, autocommit=True) as administrator,
    ):

        def listening() -> bool:
            query = "SELECT 1 FROM pg_stat_activity WHERE usename = 'crowded' AND query LIKE 'LISTEN%'"
            return bool(administrator.execute(query).fetchall())

        lease = held(coordinator, lease_time=600)
        eventually(lambda: listening() or "store.not_listening" in caplog.text, 10.0, "the listener has started")
        coordinator.records.put("done", b"yes", lease=lease)
        server.execute("ALTER ROLE crowded CONNECTION LIMIT 2")
        eventually(listening, 10.0, "the listener connects when there is room")
        assert lease.release()


@pytest.mark.shows("T8")
@pytest.mark.campaign
def test_requests_that_each_connect_for_a_lock_do_not_use_up_the_connections(url: str) -> None:
    """The server accepts 100 connections. The program neither closes a coordinator nor collects its garbage."""
    program = f"""
import tenure
for _ in range(150):
    with tenure.Lock(tenure.connect({url!r}, timeout=30), "order"):
        pass
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "too many clients" not in done.stderr


def test_warns_if_publication_covers_new_tables(url: str, caplog: pytest.LogCaptureFixture) -> None:
    with psycopg.connect(url, autocommit=True) as administrator:
        administrator.execute("CREATE PUBLICATION everything FOR ALL TABLES")
    tenure.connect(url).close()
    assert "store.tables_published publication=everything" in caplog.text


def test_process_resumes_when_dropped_tables_have_been_created_again(url: str) -> None:
    with tenure.connect(f"{url}?grace=0") as coordinator, psycopg.connect(url, autocommit=True) as administrator:
        held(coordinator).release()
        administrator.execute("DROP SCHEMA tenure CASCADE")
        refusal(lambda: coordinator.acquire("job", timeout=1), "run tenure init")
        connect.prepare(lookup.find(f"{url}?grace=0"), 10.0)
        assert held(coordinator).release()


@pytest.mark.parametrize("query", ["host=127.0.0.1%3A{0}&host=127.0.0.1%3A1", "host=127.0.0.1&host=127.0.0.2&port={0}"])
def test_sqlalchemy_multi_host_url(server: Postgres, query: str) -> None:
    tenure.connect(f"postgresql+asyncpg://shop@/postgres?{query.format(server.port)}").close()


@pytest.mark.usefixtures("patient_cancellation")
def test_call_that_times_out_keeps_its_connection(server: Postgres, url: str) -> None:
    """On a server without free connection slots, the holder could not open a new connection."""
    sessions = (
        f"SELECT pid FROM pg_stat_activity WHERE application_name = 'tenure' AND datname = '{url.rpartition('/')[2]}'"
    )
    with tenure.connect(f"{url}?max_connections=1") as coordinator, psycopg.connect(url) as maintenance:
        held(coordinator).release()
        eventually(lambda: len(server.execute(sessions)) == 1, 20.0, "the initial session has ended")
        before = server.execute(sessions)
        maintenance.execute("LOCK tenure.tenure_documents")
        with pytest.raises((tenure.Unavailable, tenure.Indeterminate)):
            coordinator.records.put("key", b"", timeout=0.2)
        maintenance.rollback()
        coordinator.records.put("key", b"")
        assert server.execute(sessions) == before


def test_tables_are_closed_to_supabase_api_roles(server: Postgres, url: str) -> None:
    with psycopg.connect(url, autocommit=True) as administrator:
        administrator.execute("CREATE ROLE anon; CREATE ROLE authenticated")
        administrator.execute("ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO anon, authenticated")
        tenure.connect(url).close()
        open_to = "SELECT FROM information_schema.table_privileges WHERE grantee IN ('anon', 'authenticated')"
        assert administrator.execute(open_to).fetchall() == []


def test_search_path_does_not_matter(url: str) -> None:
    tenant = f"{url}?options=-csearch_path%3Dtenant"
    with tenure.connect(tenant) as one, tenure.connect(url) as other, held(one, lease_time=600) as lease:
        assert other.acquire("job") is None
        with psycopg.connect(tenant) as connection:
            fence(connection, lease)


@pytest.mark.parametrize(
    "query", ["pgbouncer=true&connection_limit=1&pool_timeout=5", "prepared_statement_cache_size=0&ssl=disable"]
)
def test_parameters_of_other_drivers_pools_are_ignored(url: str, query: str) -> None:
    tenure.connect(f"{url}?{query}").close()


def test_first_host_that_hangs_leaves_time_for_the_second(server: Postgres) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = server.url.replace("@", f"@127.0.0.1:{silent.getsockname()[1]},")
        despite_timeouts(lambda: tenure.connect(url, timeout=5)).close()


@pytest.mark.usefixtures("patient_cancellation")
def test_timed_out_calls_on_locked_table_leave_no_sessions(server: Postgres, url: str) -> None:
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    with tenure.connect(url) as coordinator, psycopg.connect(url) as maintenance:
        held(coordinator).release()
        maintenance.execute("LOCK tenure.tenure_documents")
        for call in (coordinator.acquire, coordinator.records.get):
            with pytest.raises((tenure.Unavailable, tenure.Indeterminate)):
                call("job", timeout=0.1)
        eventually(lambda: not server.execute(waiting), 20.0, "the statements are cancelled")


@pytest.fixture
def tls(tmp_path: Path) -> Iterator[tuple[Postgres, str]]:
    """A server that requires TLS and a password, and a URL for it."""
    own, authority = Postgres(), trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate = Path(own.home, "own.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    certificate.chmod(0o600)
    if own.user:
        shutil.chown(certificate, own.user)
    Path(own.home, "data/pg_hba.conf").write_text("host all shop all trust\nhostssl all app all scram-sha-256\n")
    own.command += ["-c", "ssl=on", "-c", f"ssl_cert_file={certificate}", "-c", f"ssl_key_file={certificate}"]
    with own.running():
        own.execute("CREATE ROLE app LOGIN SUPERUSER PASSWORD 'right/horse'")
        yield own, own.url.replace("shop@", "app:right%2Fhorse@")


def test_tls_checks_the_certificate_and_the_password(tls: tuple[Postgres, str], tmp_path: Path) -> None:
    own, url = tls
    checked = f"{url}?sslmode=verify-full&sslrootcert={tmp_path}/ca.pem&channel_binding=require"
    with tenure.connect(checked) as one, tenure.connect(f"{url}?ssl=true") as other:
        assert one.records.put("key", bytes(65536)) == other.records.get("key")
        own.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'")
        held(one, lease_time=0.2)
        assert held(other, wait_time=10).release()
    with pytest.raises(AuthenticationError) as raised:
        tenure.connect(checked.replace("right", "wrong"))
    assert "horse" not in str(raised.value)
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    refusal(lambda: tenure.connect(checked, timeout=1), "certificate verify failed")


@pytest.mark.shows("V21")
def test_missing_tls_is_not_blamed_on_the_password(tls: tuple[Postgres, str]) -> None:
    def hint(url: str) -> str:
        with pytest.raises(AuthenticationError) as raised:
            tenure.connect(url, timeout=30)
        return raised.value.hint

    _, url = tls
    assert "sslmode=require" in hint(f"{url}?sslmode=disable")
    # By default, libpq tries again without TLS, so the message has both refusals.
    assert hint(url.replace("right", "wrong")) == "check the user and the password"
    assert "sslmode" not in hint(url.replace("app:", "nobody:"))


def test_passfile_is_read_again_after_the_password_has_changed(tls: tuple[Postgres, str], tmp_path: Path) -> None:
    own, url = tls
    passfile = tmp_path / "pgpass"
    passfile.touch(0o600)
    passfile.write_text("*:*:*:app:right/horse\n")
    with tenure.connect(f"{url.replace(':right%2Fhorse', '')}?passfile={passfile}", timeout=30) as coordinator:
        written = coordinator.records.put("key", b"")
        own.execute("ALTER ROLE app PASSWORD 'rotated'")
        passfile.write_text("*:*:*:app:rotated\n")
        own.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'")
        assert coordinator.records.get("key") == written


def test_full_tls_records_do_not_hang_system_libpq(url: str) -> None:
    program = Path(__file__).with_name("program_large_records.py")
    subprocess.run([sys.executable, program, url], env={**os.environ, "PSYCOPG_IMPL": "python"}, check=True)


def test_deleted_row_is_a_free_name(url: str) -> None:
    with tenure.connect(url) as coordinator, psycopg.connect(url, autocommit=True) as administrator:
        with held(coordinator) as first:
            pass
        administrator.execute("DELETE FROM tenure.tenure_documents")
        with held(coordinator) as second:
            assert second.token > first.token


def test_renewals_do_not_bloat_the_table(url: str) -> None:
    with (
        tenure.connect(url) as coordinator,
        held(coordinator, auto_extend=True) as lease,
        psycopg.connect(url) as administrator,
    ):
        administrator.autocommit, sizes = True, []
        for _ in range(2):
            assert all(isinstance(lease.extend(), Extended) for _ in range(1000))
            # Without the free space map and the visibility map, which the first autovacuum creates.
            query = "SELECT pg_relation_size('tenure.tenure_documents') + pg_indexes_size('tenure.tenure_documents')"
            sizes += administrator.execute(query).fetchall()[0]
    assert sizes[1] < 1.5 * sizes[0]


@pytest.mark.usefixtures("frequent_renewals")
def test_holder_keeps_its_name_through_truncate(url: str) -> None:
    with tenure.connect(url) as one, tenure.connect(url) as other, held(one, auto_extend=True) as lease:
        with psycopg.connect(url) as connection:
            connection.execute("TRUNCATE tenure.tenure_documents")
        refusal(lambda: other.acquire("job", timeout=1), "grace period")
        wait_for_renewal(lease)
        assert [each.token for each in other.leases()] == [lease.token]


@pytest.mark.usefixtures("frequent_renewals")
def test_server_that_hangs_is_unavailable_and_a_new_connection_recovers(server: Postgres, url: str) -> None:
    with tenure.connect(url) as coordinator, held(coordinator, lease_time=60, auto_extend=True) as lease:
        query = "SELECT pid FROM pg_stat_activity WHERE datname = %s AND query NOT LIKE 'LISTEN%%' AND query <> ''"
        frozen = [pid for (pid,) in server.execute(query, [url.rpartition("/")[2]])]
        with contextlib.ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
            patch.setattr(cast(Any, coordinator._backend)._holding, "timeout_s", 0.5)
            for pid in frozen:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
                    stack.callback(os.kill, pid, signal.SIGCONT)
            wait_for_renewal(lease)


def test_lagging_promoted_replica_does_not_grant_held_lease(server: Postgres) -> None:
    with Postgres().running() as primary:
        connect.examine(lookup.find(f"{primary.url}?grace=2"), 5.0)
        with Postgres(primary).running() as replica:
            refusal(lambda: tenure.connect(replica.url, timeout=0.5), "replica")
            replica.stop()
            with tenure.connect(f"{primary.url}?grace=2") as one:
                lease = held(one, auto_extend=True)
                primary.stop()
                replica.start()
                replica.execute("SELECT pg_promote()")
                with tenure.connect(f"{replica.url}?grace=2") as other, held(other) as successor:
                    assert (lease.remaining(), successor.token > lease.token) == (0, True)


@contextlib.contextmanager
def _transaction(library: str, url: str) -> Iterator[Any]:
    if library == "psycopg":
        with psycopg.connect(url) as connection:
            yield connection
        return
    sqlalchemy, orm = pytest.importorskip("sqlalchemy"), pytest.importorskip("sqlalchemy.orm")
    engine = sqlalchemy.create_engine(
        url.replace("postgresql:", f"postgresql+{library.split('-')[1]}:"), poolclass=sqlalchemy.NullPool
    )
    with orm.Session(engine) if library.startswith("session") else engine.begin() as connection:
        yield connection


@pytest.mark.parametrize("library", ["psycopg", "engine-psycopg", "session-psycopg2"])
def test_fenced_transaction_delays_successor_and_stale_fence_fails(url: str, library: str) -> None:
    with tenure.connect(url, namespace="shop") as one, tenure.connect(url, namespace="shop") as other:
        lease = held(one)
        with _transaction(library, url) as connection:
            fence(connection, lease)
            assert isinstance(lease.extend(), Extended)
            other.revoke("job", force=True)
            assert other.acquire("job", wait_time=0.1) is None
        with held(other, wait_time=20), pytest.raises(tenure.FencedError), _transaction(library, url) as connection:
            fence(connection, lease)
        assert not lease.release()


def test_transaction_of_a_former_holder_blocks_only_its_own_slot(url: str) -> None:
    with tenure.connect(url) as coordinator, psycopg.connect(url) as connection:
        with held(coordinator, max_leaders=2, lease_time=60) as lease:
            fence(connection, lease)
        with held(coordinator, max_leaders=2) as other:
            assert other.slot != lease.slot
            assert coordinator.acquire("job", max_leaders=2, wait_time=0.2) is None
            connection.commit()
            assert held(coordinator, max_leaders=2).release()


def test_end_of_the_min_lease_time_does_not_abort_a_transaction(url: str) -> None:
    with tenure.connect(url) as coordinator, psycopg.connect(url) as connection:
        with held(coordinator, lease_time=60, min_lease_time=0.2) as lease:
            fence(connection, lease)
        assert coordinator.acquire("job", wait_time=0.8) is None
        connection.commit()


def test_fence_rejects_holder_unaware_of_lost_lease(url: str) -> None:
    with tenure.connect(url) as coordinator, held(coordinator) as lease, psycopg.connect(url) as connection:
        connection.execute("DELETE FROM tenure.tenure_documents WHERE key = 'n/job'")
        with pytest.raises(tenure.FencedError):
            fence(connection, lease)
        connection.rollback()


@pytest.mark.parametrize("servers_limit", ["0", "1d"])
def test_frozen_transaction_is_ended_after_the_lease_time(url: str, servers_limit: str) -> None:
    options = f"-c idle_in_transaction_session_timeout={servers_limit}"
    with tenure.connect(url) as one, contextlib.closing(psycopg.connect(url, options=options)) as connection:
        fence(connection, held(one, lease_time=60))
        limit = "SELECT setting::int FROM pg_settings WHERE name = 'idle_in_transaction_session_timeout'"
        assert 0 < connection.execute(limit).fetchone()[0] <= 60_000
        expire_soon(one)
        with held(one, wait_time=30), pytest.raises(psycopg.Error):
            connection.commit()


def test_fence_outside_a_transaction_is_refused(url: str) -> None:
    with (
        tenure.connect(url) as coordinator,
        held(coordinator) as lease,
        psycopg.connect(url, autocommit=True) as connection,
    ):
        with pytest.raises(tenure.UsageError, match="outside a transaction"):
            fence(connection, lease)
        with (
            tenure.local() as local,
            held(local) as elsewhere,
            pytest.raises(tenure.UsageError, match="is not supported on local"),
        ):
            fence(connection, elsewhere)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_fence_in_an_async_session(url: str, driver: str) -> None:
    for needed in ("greenlet", driver):
        pytest.importorskip(needed)
    sqlalchemy = pytest.importorskip("sqlalchemy.ext.asyncio")

    async def check(lease: tenure.Lease, isolation: str) -> None:
        engine = sqlalchemy.create_async_engine(
            url.replace("postgresql:", f"postgresql+{driver}:"), isolation_level=isolation
        )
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
database = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "USER": "shop"}
database.update(PORT=sys.argv[2], NAME=sys.argv[3])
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


def test_connections_are_limited_and_closed_with_coordinator(server: Postgres, url: str) -> None:
    def connections() -> int:
        return len(server.execute("SELECT pid FROM pg_stat_activity WHERE datname = %s", [url.rpartition("/")[2]]))

    with tenure.connect(url) as coordinator, ThreadPoolExecutor(16) as threads:
        assert all(
            threads.map(lambda number: held(coordinator, f"job-{number % 8}", wait_time=20).release(), range(64))
        )
        assert 1 <= connections() <= 5
    eventually(lambda: connections() == 0, 20.0, "all connections have ended")
