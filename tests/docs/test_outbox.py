"""Runs the programs of docs/consumers.md on a real PostgreSQL. ``printed/`` tries them under faults."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, the_one_of
from tests.stores.support_servers import PgBouncer, Postgres
from tests.support import eventually
from tests.support.project_files import read

EXAMPLES = examples("docs/consumers.md")
SHOP = """
def publish(id, payload):
    print("published", payload, flush=True)
    with open("published", "a") as record:
        record.write(f"{id}\\n")
"""
SERVE = "tenure.serve(coordinator, relay)"
BACKLOG = 250


@pytest.mark.parametrize(
    "program",
    [
        # Without its loop and the notification, each would wait for an hour.
        EXAMPLES["relay"].replace("timeout=1,", "timeout=3600,").replace("timeout=60", "timeout=7200"),
        EXAMPLES["relay"].replace(
            SERVE, EXAMPLES["drain"].replace("pause=5", "pause=3600") + SERVE.replace("relay", "drain")
        ),
    ],
    ids=["relay", "drain"],
)
def test_each_row_is_published_once_across_a_handover(postgres: str, tmp_path: Path, program: str) -> None:
    def await_rows(count: int) -> None:
        eventually(lambda: not database.execute("SELECT FROM outbox").fetchall(), 60.0, "the outbox is empty")
        assert (tmp_path / "published").read_text().split() == [str(id) for id in range(1, count + 1)]

    psycopg = pytest.importorskip("psycopg")
    create, send = typed("docs/consumers.md", "CREATE TABLE").splitlines()
    listens = "def drain" not in program
    with (
        psycopg.connect(postgres, autocommit=True) as database,
        Reader(tmp_path, DATABASE_URL=postgres, TENURE_CONNECT=postgres, TENURE_TIMEOUT="30") as reader,
    ):
        database.execute(f"DROP TABLE IF EXISTS outbox; {create}")
        database.execute("INSERT INTO outbox (payload) SELECT 'old' FROM generate_series(1, %s)", [BACKLOG])
        reader.save("shop.py", SHOP)
        reader.save("relay.py", program)
        copies = [reader.start("exec python relay.py") for _ in range(2)]
        leader = the_one_of(copies, "published old")
        await_rows(BACKLOG)
        database.execute(send)
        if listens:
            await_rows(BACKLOG + 1)
        leader.process.send_signal(signal.SIGTERM)
        eventually(lambda: database.execute("NOTIFY outbox") and leader.process.poll() == 0, 60.0, "the leader exits")
        database.execute(send)
        the_one_of([each for each in copies if each is not leader], "published hello")
        if listens:
            await_rows(BACKLOG + 2)


@pytest.mark.shows("V17")
@pytest.mark.parametrize("keeps_rows", [False, True], ids=["deletes", "marks"])
def test_no_row_of_four_concurrent_writers_is_skipped(postgres: str, tmp_path: Path, keeps_rows: bool) -> None:
    def write(count: int) -> None:
        with psycopg.connect(postgres) as writer:
            for _ in range(count):
                writer.execute("INSERT INTO outbox (payload) VALUES ('new'); SELECT pg_sleep(random() / 100)")
                writer.commit()

    def published() -> list[int]:
        return [int(id) for id in (tmp_path / "published").read_text().split()]

    psycopg = pytest.importorskip("psycopg")
    schema, _ = typed("docs/consumers.md", "CREATE TABLE").splitlines()
    program = EXAMPLES["relay"]
    if keeps_rows:
        schema += typed("docs/consumers.md", "ALTER TABLE")
        select, delete, update = (
            "FROM outbox WHERE NOT published",
            "DELETE FROM outbox",
            "UPDATE outbox SET published = true",
        )
        assert all(f"`{piece}`" in read("docs/consumers.md") for piece in (select, delete, update))
        program = program.replace(delete, update).replace("FROM outbox", select)
    with (
        psycopg.connect(postgres) as slow_writer,
        Reader(tmp_path, DATABASE_URL=postgres, TENURE_CONNECT="local") as reader,
    ):
        slow_writer.execute(f"DROP TABLE IF EXISTS outbox; {schema}")
        slow_writer.commit()
        reader.save("shop.py", SHOP)
        reader.save("published", "")
        reader.save("relay.py", program)
        reader.start("exec python relay.py")
        # The row with the lowest id is committed last.
        slow_writer.execute("INSERT INTO outbox (payload) VALUES ('late')")
        write(1)
        eventually(published, 60.0, "the relay is running")
        with ThreadPoolExecutor(4) as writers:
            list(writers.map(write, [100] * 4))
        eventually(lambda: len(published()) >= 401, 60.0, "the committed rows are published")
        slow_writer.commit()
        eventually(lambda: 1 in published(), 60.0, "the late row is published")
        assert sorted(published()) == list(range(1, 403))


@pytest.mark.shows("S12")
def test_drain_publishes_each_row_once_behind_pgbouncer(tmp_path: Path) -> None:
    create, _ = typed("docs/consumers.md", "CREATE TABLE").splitlines()
    drain = EXAMPLES["drain"].replace("pause=5", "pause=0.1") + SERVE.replace("relay", "drain")
    with (
        Postgres().running() as server,
        PgBouncer(server).running() as pooler,
        Reader(tmp_path, DATABASE_URL=pooler.url, TENURE_CONNECT=f"{pooler.url}?grace=0") as reader,
    ):
        server.execute(create)
        reader.save("shop.py", SHOP)
        reader.save("relay.py", EXAMPLES["relay"].replace(SERVE, drain))
        relay = reader.start("exec python relay.py")
        # Each call is a new client of PgBouncer, and meets the statements that earlier calls have prepared.
        for _ in range(3):
            server.execute("INSERT INTO outbox (payload) SELECT 'new' FROM generate_series(1, 20)")
            eventually(lambda: not server.execute("SELECT 1 FROM outbox"), 60.0, "the outbox is empty")
        assert (tmp_path / "published").read_text().split() == [str(id) for id in range(1, 61)]
        assert "Traceback" not in relay.printed()
