"""Sends SIGTERM to the printed programs in the middle of a long call, with real processes and in real time."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, the_one_of
from tests.support import eventually

ITEMS = list(range(1, 151))
HELD_STEP = 3
# Each program's work is ``step``. The first process stays in one of its steps until the test lets it go on.
SHOP = f"""
import logging, os, time

logging.basicConfig(level="INFO")
steps = 0

def note(event, item):
    with open("record", "a") as record:
        print(event, item, os.getpid(), file=record)

def step(item, *details):
    global steps
    steps += 1
    note("begins", item)
    if steps == {HELD_STEP}:
        print("holding", flush=True)
        while not os.path.exists("go-on"):
            time.sleep(0.01)
    note("ends", item)

def unsent_orders():
    return [item for item in {ITEMS} if not os.path.exists(f"sent-{{item}}")]

def next_message():
    return next(iter(unsent_orders()), None)

def mark_as_sent(item):
    open(f"sent-{{item}}", "x").close()

def send_to_warehouse(item):
    step(item)
    mark_as_sent(item)

def tenants_in(shard, shards):
    return {ITEMS}

send = publish = aggregate = step
"""
SQLITE = "sqlite:///tenure.db"
OUTBOX = examples("docs/consumers.md")
SERVE_RELAY = "tenure.serve(coordinator, relay)"


def hand_over(directory: Path, program: str, successor_steps: int, **variables: str) -> tuple[list[int], list[int]]:
    """Stop the first process during a step, and return the items that it and its successor have handled."""

    def record() -> list[list[str]]:
        return [line.split() for line in (directory / "record").read_text().splitlines()]

    with Reader(directory, TENURE_TIMEOUT="30", **variables) as reader:
        reader.save("shop.py", SHOP)
        # On a slow machine, the held step must not time out, and a shard must not begin a second round.
        reader.save("app.py", program.replace("timeout=60", "timeout=600").replace("pause=60", "pause=600"))
        first = the_one_of([reader.start("exec python app.py")], "holding")
        second = reader.start("exec python app.py")
        first.process.send_signal(signal.SIGTERM)
        # This shows that the handover has begun, and is waiting for the step.
        the_one_of([first], "stop_delayed")
        reader.save("go-on", "")
        assert first.process.wait(60) == 0
        eventually(lambda: len(record()) >= 2 * (HELD_STEP + successor_steps), 120, "the successor finishes the work")
        second.process.send_signal(signal.SIGTERM)
        assert second.process.wait(60) == 0
        for each in (first, second):
            assert "work_failed" not in each.printed()
            assert "work_interrupted" not in each.printed()
    events = record()
    assert events[1::2] == [["ends", item, pid] for _, item, pid in events[::2]], "steps overlapped or were cut short"
    pids = [int(pid) for _, _, pid in events[::2]]
    assert pids == [first.process.pid] * HELD_STEP + [second.process.pid] * successor_steps
    items = [int(item) for _, item, _ in events[::2]]
    return items[:HELD_STEP], items[HELD_STEP:]


@pytest.mark.parametrize(
    "program",
    [examples("docs/leader.md")["drain"], examples("docs/failures.md")["export"]],
    ids=["mail", "export"],
)
def test_successor_goes_on_with_the_next_item(tmp_path: Path, program: str) -> None:
    before, after = hand_over(tmp_path, program, len(ITEMS) - HELD_STEP, TENURE_CONNECT=SQLITE)
    assert before + after == ITEMS


@pytest.mark.parametrize(
    "program",
    [OUTBOX["relay"], OUTBOX["relay"].replace(SERVE_RELAY, OUTBOX["drain"] + SERVE_RELAY.replace("relay", "drain"))],
    ids=["relay", "drain"],
)
def test_successor_publishes_the_rest_of_the_batch(postgres: str, tmp_path: Path, program: str) -> None:
    psycopg = pytest.importorskip("psycopg")
    create, _ = typed("docs/consumers.md", "CREATE TABLE").splitlines()
    with psycopg.connect(postgres, autocommit=True) as database:
        database.execute(f"DROP TABLE IF EXISTS outbox; {create}")
        database.execute("INSERT INTO outbox (payload) SELECT 'old' FROM generate_series(1, %s)", [len(ITEMS)])
        before, after = hand_over(
            tmp_path, program, len(ITEMS) - HELD_STEP, TENURE_CONNECT=SQLITE, DATABASE_URL=postgres
        )
        assert before + after == ITEMS
        assert not database.execute("SELECT FROM outbox").fetchall()


def test_shard_moves_between_two_tenants_and_none_is_skipped(tmp_path: Path) -> None:
    program = examples("docs/supervisor.md")["shards"].replace("SHARDS = 256", "SHARDS = 1")
    _, after = hand_over(tmp_path, program, len(ITEMS), TENURE_CONNECT=SQLITE)
    assert sorted(after) == ITEMS
