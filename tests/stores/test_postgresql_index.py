"""The index and the waiting lists in PostgreSQL: races, stalled commits, costs, and the outbox."""

from __future__ import annotations

import contextlib
import os
import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tenure.core.backend import OUTBOX_LIST
from tenure.core.index import NUMBER_MAX, Position, Want
from tenure.stores import Store
from tenure.stores.providers.postgresql import schema, take
from tests.stores.support_postgresql import TIMEOUT_S, DurablePostgres, document, opened, put
from tests.stores.support_servers import running
from tests.support import eventually
from tests.support.required import library

psycopg = library("postgresql", "psycopg")
server = running(DurablePostgres)

WANT = Want("list", (("q", NUMBER_MAX),), 0, 4)


@pytest.fixture
def store(server: DurablePostgres) -> Iterator[Store]:
    with opened(server.url, os.urandom(4).hex()) as store:
        store.read("n/a", TIMEOUT_S)
        yield store


@contextlib.contextmanager
def waiting(server: DurablePostgres, store: Store, want: Want = WANT) -> Iterator[queue.SimpleQueue[str]]:
    """Put another client on a waiting list, and return the names with which it is woken."""
    woken: queue.SimpleQueue[str] = queue.SimpleQueue()
    with ThreadPoolExecutor(1) as threads, opened(server.url, store.namespace) as client:
        threads.submit(client.listen, lambda _, name: woken.put(name))
        assert woken.get(timeout=TIMEOUT_S) == ""
        assert not client.take([want], TIMEOUT_S)[0].documents
        yield woken


def waiters(server: DurablePostgres, store: Store) -> list[str]:
    return [
        name
        for (name,) in server.execute(f"SELECT list FROM tenure.tenure_waiting WHERE namespace = '{store.namespace}'")
    ]


def test_client_that_joins_during_a_commit_is_woken(server: DurablePostgres, store: Store) -> None:
    """This also shows that ``take`` waits neither for its own commit nor for that of a writer."""
    put(store, "r/job/old", document(position=Position("other", 1)))
    with ThreadPoolExecutor(1) as threads, contextlib.ExitStack() as stack:
        with server.standby_down():
            threads.submit(store.swap, "r/job/a", None, document(position=Position("q", 1, wakes="list")), 60.0)
            eventually(lambda: server.backends("wait_event = 'SyncRep'"), TIMEOUT_S, "the commit waits")
            assert store.take([Want("", (("other", 1),), 0, 1)], TIMEOUT_S)[0].documents
            woken = stack.enter_context(waiting(server, store))
        assert woken.get(timeout=TIMEOUT_S) == "list"


def test_client_that_does_not_listen_uses_up_no_wake_up(server: DurablePostgres, store: Store) -> None:
    with waiting(server, store) as woken:
        store.take([WANT], TIMEOUT_S)
        put(store, "r/job/a", document(position=Position("q", 1, wakes="list")))
        assert woken.get(timeout=TIMEOUT_S) == "list"


def test_expired_waiters_are_deleted_and_clear_deletes_the_rest(server: DurablePostgres, store: Store) -> None:
    server.execute(
        f"INSERT INTO tenure.tenure_waiting VALUES ('{store.namespace}', 'old', 'gone', 0, now() - interval '1h')"
    )
    store.take([WANT], TIMEOUT_S)
    assert waiters(server, store) == ["list"]
    store.clear(TIMEOUT_S)
    assert waiters(server, store) == []


def test_locked_record_is_skipped_and_retried_after_a_pause(server: DurablePostgres, store: Store) -> None:
    for key in ("r/job/a", "r/job/b"):
        put(store, key, document(position=Position("q", 1)))
    with psycopg.connect(server.url) as session:
        session.execute("SELECT FROM tenure.tenure_documents WHERE key = 'r/job/a' FOR UPDATE")
        (answer,) = store.take([WANT], TIMEOUT_S)
    assert (list(answer.documents), answer.next_in_s) == (["r/job/b"], take.LOCKED_RETRY_S)


@pytest.mark.shows("V45")
def test_outbox_wakes_one_client_without_touching_its_row(server: DurablePostgres, store: Store) -> None:
    outbox: Any = store.outbox()
    sql, *values = outbox.insertion("job", ["{}"])
    want = Want(OUTBOX_LIST, (), 0, 0)
    with waiting(server, store, want) as first, waiting(server, store, want) as last:
        with psycopg.connect(server.url) as session:
            session.execute(sql.replace("?", "%s"), values)
        server.execute("SELECT pg_notify(client, 'key inserted') FROM tenure.tenure_waiting")
        assert [each.get(timeout=TIMEOUT_S) for each in (first, last)] == ["inserted"] * 2
        with psycopg.connect(server.url) as session:
            session.execute("SELECT FROM tenure.tenure_waiting FOR UPDATE")
            outbox.wake(TIMEOUT_S)
        assert last.get(timeout=TIMEOUT_S) == OUTBOX_LIST
        assert waiters(server, store) == [OUTBOX_LIST] * 2
        server.execute("SELECT pg_notify(client, 'key marker') FROM tenure.tenure_waiting")
        assert first.get(timeout=TIMEOUT_S) == "marker"


def pages_read(session: Any, table: str) -> int:
    session.execute("SELECT pg_stat_force_next_flush()")
    query = "SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read FROM pg_statio_user_tables"
    return int(session.execute(f"{query} WHERE relname = %s", [table]).fetchone()[0])


def test_cost_of_take_does_not_grow_with_the_backlog(server: DurablePostgres) -> None:
    """The plans are cached while the table is empty, and its statistics are never updated."""
    url = server.new_database()
    with opened(url) as store, psycopg.connect(url, autocommit=True) as session:
        store.read("n/a", TIMEOUT_S)
        session.execute("ALTER TABLE tenure.tenure_documents SET (autovacuum_enabled = off)")
        session.execute("VACUUM ANALYZE tenure.tenure_documents")

        def pages_after_take() -> int:
            session.execute(
                f"CALL {schema.TAKE_PROCEDURE}('default', %s, 'client', false, NULL)", [take.encode([WANT]).decode()]
            )
            return pages_read(session, "tenure_documents")

        if session.info.server_version < 150_000:
            pytest.skip("this server cannot flush its statistics on demand")
        pages_after_take()
        session.execute(
            "INSERT INTO tenure.tenure_documents (namespace, key, version, token, value, queue, queue_time, level)"
            " SELECT 'default', 'r/job/' || n, '', 0, repeat('x', 500), 'q', n, 0 FROM generate_series(1, 20000) n"
        )
        before = pages_after_take()
        assert 0 < pages_after_take() - before < 150


def test_cost_of_waking_and_leaving_does_not_grow_with_the_waiting_list(server: DurablePostgres) -> None:
    url = server.new_database()
    with opened(url) as store, psycopg.connect(url, autocommit=True) as session, psycopg.connect(url) as listener:
        if session.info.server_version < 150_000:
            pytest.skip("this server cannot flush its statistics on demand")
        put(store, "r/job/a", document(position=Position("q", 1)))
        session.execute("ALTER TABLE tenure.tenure_waiting SET (autovacuum_enabled = off)")
        session.execute("VACUUM ANALYZE tenure.tenure_waiting")
        listener.execute("SELECT pg_advisory_lock(hashtextextended(repeat('x', 40) || 5000, 0))")

        def leave() -> None:
            want = take.encode([WANT._replace(limit=0, wait=False)]).decode()
            session.execute(f"CALL {schema.TAKE_PROCEDURE}('default', %s, 'client', false, NULL)", [want])

        leave()
        session.execute(
            "INSERT INTO tenure.tenure_waiting SELECT 'default', 'list', repeat('x', 40) || n, 0,"
            " now() + n * interval '1 second' FROM generate_series(1, 5000) n"
        )
        before = pages_read(session, "tenure_waiting")
        leave()
        assert 0 < pages_read(session, "tenure_waiting") - before < 25
        assert session.execute("SELECT count(*) FROM tenure.tenure_waiting").fetchone() == (4999,)
