"""The PostgreSQL adapter: batches, fenced transactions, cancellation and connections."""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
from tenure.stores.providers import postgresql
from tenure.stores.providers.postgresql.batch import RequestBatch
from tenure.stores.store import Read, Store, Swap
from tests.stores.support_postgresql import TIMEOUT_S, DurablePostgres, document, opened, put, stopped
from tests.stores.support_postgresql import patient_cancellation as patient_cancellation
from tests.stores.support_servers import PgBouncer, running
from tests.support import eventually
from tests.support.real_time import despite_timeouts, refusal
from tests.support.required import library

psycopg = library("postgresql", "psycopg")
server = running(DurablePostgres)

WAITS_FOR_STANDBY = "wait_event = 'SyncRep'"


@pytest.fixture
def store(server: DurablePostgres) -> Iterator[Store]:
    with opened(server.url, os.urandom(4).hex()) as store:
        store.read("n/a", TIMEOUT_S)
        yield store


@pytest.fixture
def session(server: DurablePostgres) -> Iterator[Any]:
    """An application connection. Its first statement starts a transaction."""
    with contextlib.closing(psycopg.connect(server.url)) as connection:
        yield connection


def many(store: Store, *requests: Read | Swap, timeout: float = TIMEOUT_S) -> list[Any]:
    return store.many(requests, timeout)


def fence(session: Any, store: Store, token: int, name: str = "a") -> None:
    session.execute("SELECT tenure.tenure_fence(%s, %s, %s)", (name, token, store.namespace))


# Batches


def test_locked_rows_fail_only_their_own_requests(store: Store, session: Any) -> None:
    locked = {f"n/{number}": put(store, f"n/{number}") for number in range(3)}
    free = put(store, "n/free")
    session.execute("SELECT FROM tenure.tenure_documents WHERE key <> 'n/free' FOR UPDATE")
    session.execute("INSERT INTO tenure.tenure_documents VALUES (%s, 'n/new', '', 0, 0, now(), '')", [store.namespace])
    swaps = [Swap(key, version, document()) for key, version in {**locked, "n/new": None}.items()]
    *refused, read, (swapped, _) = many(store, *swaps, Read("n/0"), Swap("n/free", free, document()))
    assert [(type(error), error.answered) for error in refused] == [(tenure.Unavailable, True)] * 4
    assert (read.version, swapped) == (locked["n/0"], True)
    session.rollback()
    assert all(swapped for swapped, _ in many(store, *swaps))


def test_batch_skips_the_flush_only_if_no_write_is_durable(server: DurablePostgres, store: Store) -> None:
    with ThreadPoolExecutor(1) as threads, server.standby_down():
        assert many(store, Read("n/a"), Swap("n/a", None, document(durable=False)))[1][0]
        mixed = threads.submit(many, store, Swap("n/b", None, document(durable=False)), Swap("n/c", None, document()))
        eventually(lambda: server.backends(WAITS_FOR_STANDBY), TIMEOUT_S, "the commit waits")
    assert [swapped for swapped, _ in mixed.result()] == [True, True]


def test_cached_plans_use_the_index_although_the_table_was_small(server: DurablePostgres) -> None:
    url = server.new_database()
    counts = "SELECT seq_scan, n_tup_upd FROM pg_stat_user_tables WHERE relname = 'tenure_documents'"
    with opened(url) as store:
        put(store, "n/a")
        server.run(url, "ANALYZE tenure.tenure_documents")
        for _ in range(50):
            put(store, "n/a")
    eventually(lambda: server.run(url, counts)[0][1] == 50, TIMEOUT_S, "the statistics have arrived")
    # Creating the indexes and starting the first epoch scan the table a few times.
    assert server.run(url, counts)[0][0] < 10


def test_documents_are_not_compressed(server: DurablePostgres, store: Store) -> None:
    for size in (3000, 100_000):
        version = put(store, "r/a", document(value=b"x" * size))
        ((stored,),) = server.execute(
            "SELECT pg_column_size(value) FROM tenure.tenure_documents WHERE version = %s", [version]
        )
        assert stored >= size


def test_swap_that_waited_for_a_row_is_refused_under_a_serializable_default(
    server: DurablePostgres, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgresql, "_ROW_WAIT_ALONE", "60s")
    url = f"{server.url}?options=-cdefault_transaction_isolation%3Dserializable"
    with opened(url, "serializable") as store, ThreadPoolExecutor(1) as threads:
        version = put(store, "n/a")
        session.execute("UPDATE tenure.tenure_documents SET version = 'other' WHERE version = %s", [version])
        swap = threads.submit(store.swap, "n/a", version, document(), TIMEOUT_S)
        eventually(lambda: server.backends("wait_event_type = 'Lock'"), TIMEOUT_S, "the swap waits")
        session.commit()
        swapped, seen = swap.result()
        assert (swapped, seen.version) == (False, "other")


def test_client_that_does_not_read_its_reply_holds_no_row_lock(
    server: DurablePostgres, store: Store, session: Any
) -> None:
    put(store, "r/large", document(value=b"x" * 200_000))
    version = put(store, "n/a")
    batch = RequestBatch([Swap("n/a", version, document()), *[Read("r/large")] * 63])
    session.pgconn.send_query_params(postgresql._BATCH.encode(), [store.namespace.encode(), batch.encoded, b"t", b"1s"])
    eventually(lambda: store.read("n/a", TIMEOUT_S).version != version, TIMEOUT_S, "the swap is committed")
    put(store, "n/a")


def test_dropped_outbox_is_created_again(server: DurablePostgres) -> None:
    url = server.new_database()
    tenure.connect(url).close()
    server.run(url, "DROP TABLE tenure.tenure_outbox")
    with tenure.connect(url) as coordinator:
        assert coordinator.jobs.problems() == []


@pytest.mark.parametrize("schema", ["public", "tenure", '"Not searched"'])
def test_tables_of_another_version_are_refused(server: DurablePostgres, schema: str) -> None:
    url = server.new_database()
    server.run(url, f"CREATE SCHEMA IF NOT EXISTS {schema}; CREATE TABLE {schema}.tenure_documents (key text)")
    with pytest.raises(tenure.UsageError, match="incompatible version"):
        tenure.connect(url)


@pytest.mark.parametrize("options", ["-c+role%3D{}", "-c%20role%3D{}%20-c%20timezone%3DEtc/GMT+1"])
def test_options_with_encoded_spaces_reach_the_server(server: DurablePostgres, options: str) -> None:
    url = server.new_database()
    ((role,),) = server.run(server.new_role(url), "SELECT current_user")
    tenure.connect(f"{url}?options={options.format(role)}").close()
    assert server.run(url, "SELECT DISTINCT tableowner FROM pg_tables WHERE schemaname = 'tenure'") == [(role,)]


# Fenced transactions


def test_takeover_is_blocked_only_by_a_transaction_fenced_with_its_tokens(store: Store, session: Any) -> None:
    stale = put(store, "n/a", document(1, 2))
    fence(session, store, 1)
    put(store, "n/a", document(1, 2))
    version = put(store, "n/a", document(1, 3, fences=(2,)))
    put(store, "n/b", document(1))
    put(store, "n/b", document(2, fences=(1,)))
    takeover = document(3, 4, fences=(2, 1))
    for expected, blocked in ((version, True), (stale, False)):
        swapped, seen = store.swap("n/a", expected, takeover, TIMEOUT_S)
        assert (swapped, seen.version, seen.blocked) == (False, version, blocked)
    session.commit()
    assert store.swap("n/a", version, takeover, TIMEOUT_S)[0]
    with pytest.raises(psycopg.Error, match="tenure_fence refused"):
        fence(session, store, 1)


@pytest.mark.parametrize("isolation", ["REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize("change", [{"token": 2}, {"token": 1, "fences": (1,)}], ids=["grant", "removal"])
def test_fence_with_an_old_snapshot_accepts_a_renewal_but_no_takeover(
    store: Store, session: Any, isolation: str, change: dict[str, Any]
) -> None:
    def begin_and_renew() -> None:
        session.execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}; SELECT 1")
        put(store, "n/a", document(1))

    put(store, "n/a", document(1))
    begin_and_renew()
    fence(session, store, 1)
    put(store, "n/a", document(1, 5))
    session.commit()
    put(store, "n/a", document(1))
    begin_and_renew()
    put(store, "n/a", document(**change))
    with pytest.raises(psycopg.errors.SerializationFailure):
        fence(session, store, 1)


def test_fenced_transaction_delays_no_maintenance_but_prevents_truncate(server: DurablePostgres, session: Any) -> None:
    with opened(server.url, "maintenance") as store:
        put(store, "n/a", document(1))
        fence(session, store, 1)
        server.run(f"{server.url}?options=-clock_timeout%3D5s", "VACUUM FULL tenure.tenure_documents")
        with pytest.raises(psycopg.errors.ObjectInUse):
            server.execute("TRUNCATE tenure.tenure_documents")


def test_end_transactions_terminates_only_the_transactions_of_these_tokens(
    server: DurablePostgres, store: Store, session: Any
) -> None:
    tokens = range(1, 9)
    elsewhere = server.new_database()
    with contextlib.ExitStack() as stack:
        namesake = stack.enter_context(opened(elsewhere, store.namespace))
        for each in (store, namesake):
            put(each, "n/a", document(*tokens, 9))
        innocent = stack.enter_context(psycopg.connect(elsewhere))
        fence(innocent, namesake, 1)
        fence(session, store, 9)
        for token in tokens:
            fence(stack.enter_context(contextlib.closing(psycopg.connect(server.url))), store, token)
        version, takeover = store.read("n/a", TIMEOUT_S).version, document(9, 10, fences=tuple(tokens))
        store.end_transactions("n/a", tuple(tokens), TIMEOUT_S)
        eventually(lambda: store.swap("n/a", version, takeover, TIMEOUT_S)[0], TIMEOUT_S, "the takeover succeeds")
        session.commit()
        innocent.commit()


def test_end_transactions_names_the_privilege_that_it_needs(server: DurablePostgres) -> None:
    url = server.new_database()
    own, other = server.new_role(url), server.new_role(url)
    with opened(own) as store, contextlib.closing(psycopg.connect(other)) as session:
        server.run(url, "GRANT USAGE ON SCHEMA tenure TO PUBLIC; GRANT SELECT ON tenure.tenure_documents TO PUBLIC")
        version = put(store, "n/a", document(1))
        fence(session, store, 1)
        with pytest.raises(tenure.Unavailable, match="pg_signal_backend") as raised:
            store.end_transactions("n/a", (1,), TIMEOUT_S)
        assert raised.value.answered
        server.execute(f"GRANT pg_signal_backend TO {server.run(own, 'SELECT current_user')[0][0]}")
        store.end_transactions("n/a", (1,), TIMEOUT_S)
        takeover = document(2, fences=(1,))
        eventually(lambda: store.swap("n/a", version, takeover, TIMEOUT_S)[0], TIMEOUT_S, "the takeover succeeds")


# Cancellation


@pytest.mark.parametrize("pooled", [False, True], ids=["direct", "pgbouncer"])
@pytest.mark.usefixtures("patient_cancellation")
def test_calls_that_time_out_without_the_standby_leave_no_backends(server: DurablePostgres, pooled: bool) -> None:
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(PgBouncer(server).running()).url if pooled else server.url
        store = stack.enter_context(opened(url, os.urandom(4).hex()))
        put(store, "n/a")
        with server.standby_down():
            for number in range(3):
                with pytest.raises((TimeoutError, tenure.Unavailable)):
                    store.swap(f"n/{number}", None, document(), 0.15)
            eventually(lambda: not server.backends(WAITS_FOR_STANDBY), TIMEOUT_S, "no backend waits")
        put(store, "n/a")


def test_calls_are_cancelled_with_the_systems_libpq(server: DurablePostgres, store: Store) -> None:
    program = """
import sys, pytest
from tenure.stores import Document, lookup
from tenure.stores.providers.postgresql import connection
connection.CANCEL_TIMEOUT_S = 10
store = lookup.find(sys.argv[1], "libpq").store()
store.open(10)
with pytest.raises(TimeoutError):
    store.swap("n/a", None, Document("1", b"{}"), 1)
"""
    with server.standby_down():
        environment = {**os.environ, "PSYCOPG_IMPL": "python"}
        subprocess.run([sys.executable, "-c", program, server.url], env=environment, check=True)
        eventually(lambda: not server.backends(WAITS_FOR_STANDBY), TIMEOUT_S, "no backend waits")


@pytest.mark.usefixtures("patient_cancellation")
def test_close_cancels_a_call_in_progress(server: DurablePostgres, store: Store) -> None:
    with ThreadPoolExecutor(1) as threads, server.standby_down():
        swap = threads.submit(store.swap, "n/a", None, document(), 60.0)
        eventually(lambda: server.backends(WAITS_FOR_STANDBY), TIMEOUT_S, "the commit waits")
        store.close()
        eventually(lambda: not server.backends(), TIMEOUT_S, "all sessions have ended")
        assert isinstance(swap.exception(), TimeoutError)


def test_write_whose_commit_was_cancelled_is_hidden_until_it_is_replicated(server: DurablePostgres) -> None:
    quiet = f"{server.url}?options=-cclient_min_messages%3Derror"
    with opened(quiet, "cancelled") as store, ThreadPoolExecutor(1) as threads:
        old, new = put(store, "n/a"), document()
        with server.standby_down():
            swap = threads.submit(store.swap, "n/a", old, new, 60.0)
            eventually(lambda: server.backends(WAITS_FOR_STANDBY), TIMEOUT_S, "the commit waits")
            server.execute("SELECT pg_cancel_backend(%s)", server.backends(WAITS_FOR_STANDBY))
            assert isinstance(swap.exception(), ConnectionError)
            assert server.execute("SELECT key FROM tenure.tenure_documents WHERE version = %s", [new.id]) == [("n/a",)]
            assert store.read("n/b", TIMEOUT_S).value is None
            requests = (Read("n/a"), Swap("n/a", old, document()), Read("n/b"))
            read, refused, other = despite_timeouts(lambda: many(store, *requests, timeout=1.0))
            assert (type(read), type(refused), other.value) == (tenure.Unavailable, tenure.Unavailable, None)
            refusal(lambda: store.scan("n/", None, 0.2), "")
        assert store.read("n/a", TIMEOUT_S).version == new.id
        with server.standby_down():
            assert store.read("n/a", TIMEOUT_S).version == new.id


def test_cancellation_does_not_hang_with_the_server(server: DurablePostgres, store: Store) -> None:
    assert server.process is not None
    eventually(lambda: len(server.backends()) == 1, TIMEOUT_S, "the sessions of earlier tests have ended")
    with stopped(server.process.pid, *server.backends()), pytest.raises(TimeoutError):
        store.read("n/a", 0.2)
    assert store.read("n/a", TIMEOUT_S).value is None


# Connections


def test_trim_keeps_one_connection_and_the_listener_opens_its_own(
    server: DurablePostgres, store: Store, session: Any
) -> None:
    with ThreadPoolExecutor(3) as threads:
        session.execute("LOCK tenure.tenure_documents")
        scans = [threads.submit(store.scan, "", None, 60.0) for _ in range(3)]
        eventually(lambda: len(server.backends("wait_event_type = 'Lock'")) == 3, TIMEOUT_S, "three calls wait")
        session.rollback()
        assert [scan.result() for scan in scans] == [({}, None)] * 3
        store.trim()
        eventually(lambda: len(server.backends()) == 1, TIMEOUT_S, "one connection is left")
        idle = server.backends()
        notified_keys: queue.SimpleQueue[str] = queue.SimpleQueue()
        threads.submit(store.listen, lambda key, _: notified_keys.put(key))
        try:
            notified_keys.get(timeout=TIMEOUT_S)
            assert len(server.backends()) == 2
            assert set(idle) < set(server.backends())
        finally:
            store.close()


def test_listener_notices_a_connection_that_died_silently(
    server: DurablePostgres, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    notified_keys: queue.SimpleQueue[str] = queue.SimpleQueue()
    with ThreadPoolExecutor(1) as threads, contextlib.closing(store):
        listener = threads.submit(store.listen, lambda key, _: notified_keys.put(key))
        notified_keys.get(timeout=TIMEOUT_S)
        with stopped(*server.backends("query LIKE 'LISTEN%'")):
            monkeypatch.setattr(postgresql, "HEARTBEAT_S", 0.1)
            assert isinstance(listener.exception(TIMEOUT_S), TimeoutError)


def test_failed_listener_leaves_the_other_connections_open(server: DurablePostgres, store: Store) -> None:
    notified_keys: queue.SimpleQueue[str] = queue.SimpleQueue()
    before = set(server.backends())
    with ThreadPoolExecutor(1) as threads, contextlib.closing(store):
        listener = threads.submit(store.listen, lambda key, _: notified_keys.put(key))
        notified_keys.get(timeout=TIMEOUT_S)
        (pid,) = set(server.backends()) - before
        server.execute(f"SELECT pg_terminate_backend({pid})")
        assert listener.exception(TIMEOUT_S)
        store.read("n/a", TIMEOUT_S)
        assert set(server.backends()) <= before | {pid}, "the read needed no new connection"


@pytest.mark.usefixtures("patient_cancellation")
def test_connection_is_dropped_after_standby_wait_times_out(server: DurablePostgres, store: Store) -> None:
    """The standby may have been promoted, and only a new connection would find it."""
    put(store, "n/a")
    before = set(server.backends())
    with server.standby_down(), pytest.raises(TimeoutError):
        store.swap("n/b", None, document(), 0.5)
    eventually(lambda: before - set(server.backends()), TIMEOUT_S, "the connection is closed")


def test_stalled_disk_does_not_use_up_the_servers_connections(
    server: DurablePostgres, store: Store, session: Any
) -> None:
    # With these settings, a commit sleeps while it holds the lock for writing the WAL. Suspending its server process
    # then blocks all other commits, as a stalled disk does.
    session.autocommit = True
    session.execute("SET commit_delay = 100000; SET commit_siblings = 0; CREATE TABLE stall ()")
    pid = session.info.backend_pid

    def try_to_write() -> bool:
        with contextlib.suppress(TimeoutError, tenure.Unavailable):
            return store.swap(f"n/{os.urandom(4).hex()}", None, document(), 0.5)[0]
        return False

    def stall() -> bool:
        os.kill(pid, signal.SIGSTOP)
        if not try_to_write() and server.backends("wait_event = 'WALWrite'"):
            return True
        os.kill(pid, signal.SIGCONT)
        return False

    def commit_repeatedly() -> None:
        while not finished.is_set():
            session.execute("INSERT INTO stall DEFAULT VALUES")

    finished = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        threads.submit(commit_repeatedly)
        try:
            eventually(stall, 30, "commits are blocked")
            assert not any(try_to_write() for _ in range(5))
            waiting = server.backends("wait_event = 'WALWrite'")
        finally:
            finished.set()
            os.kill(pid, signal.SIGCONT)
    assert len(waiting) == 2
    eventually(try_to_write, TIMEOUT_S, "writes succeed again")


@pytest.mark.parametrize("locked", ["child", "parent"])
def test_step_that_timed_out_stops_waiting_for_a_locked_table(
    server: DurablePostgres, session: Any, locked: str
) -> None:
    # Like Django's foreign keys, this one is checked during COMMIT.
    server.execute("CREATE TABLE IF NOT EXISTS parent (id int PRIMARY KEY)")
    server.execute("CREATE TABLE IF NOT EXISTS child (id int REFERENCES parent DEFERRABLE INITIALLY DEFERRED)")
    server.execute("TRUNCATE parent, child; INSERT INTO parent VALUES (1)")
    session.execute(f"LOCK {locked}")
    disconnected = threading.Event()

    def function(run: Any) -> None:
        try:
            with psycopg.connect(server.url) as db:
                run.step("write", lambda key: db.execute("INSERT INTO child VALUES (1)").rowcount, connection=db)
        finally:
            disconnected.set()

    with tenure.local() as coordinator:
        job = tenure.job(coordinator, "job", timeout=2)(function)
        assert "TimeoutError" in str(job.run("a").error)
        assert disconnected.wait(10)
        session.rollback()
        with job:
            eventually(lambda: coordinator.jobs.run("job", "a").state == "done", 60)
    assert session.execute("SELECT id FROM child").fetchall() == [(1,)]
