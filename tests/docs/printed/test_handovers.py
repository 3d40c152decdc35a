"""Hands an endless asyncio leader over between real processes on a real Redis, in real time."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.support_terminals import Reader
from tests.stores.support_servers import Redis
from tests.support import eventually

PROGRAM = """
import asyncio, logging, os, time
import redis.asyncio
import tenure

logging.basicConfig(level="INFO")
coordinator = tenure.connect()

def note(event):
    with open("record", "a") as record:
        record.write(f"{{event}} {{os.getpid()}}\\n")

def batch():
    note("begins")
    time.sleep(3)
    note("ends")

@tenure.aio.leader(coordinator, "consumer", timeout=60)
async def consume(stop):
{body}

asyncio.run(tenure.aio.serve(coordinator, consume))
"""
# With a socket timeout, the client uses ``wait_for``. The list is rotated, so that the backlog never ends.
CONSUMER = """
    async with redis.asyncio.from_url(os.environ["QUEUE_URL"], socket_timeout=30) as client:
        await client.rpush("backlog", "message")
        note("begins")
        try:
            while not stop.is_set():
                await client.blmove("backlog", "backlog", 1)
                tenure.heartbeat()
        finally:
            note("ends")
"""
THREADS = """
    while not stop.is_set():
        await asyncio.to_thread(batch)
        tenure.heartbeat()
"""
CATCH_ALL = """
    while not stop.is_set():
        try:
            await asyncio.to_thread(batch)
            tenure.heartbeat()
        except Exception:
            logging.exception("The batch has failed")
"""


@pytest.fixture(scope="module")
def server() -> Iterator[Redis]:
    with Redis().running() as running:
        yield running


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(CONSUMER, id="redis.asyncio", marks=pytest.mark.shows("Q1")),
        pytest.param(THREADS, id="to_thread", marks=[pytest.mark.shows("Q2"), pytest.mark.campaign]),
        pytest.param(CATCH_ALL, id="catch-all", marks=pytest.mark.shows("S6")),
    ],
)
@pytest.mark.parametrize("handovers", [2, pytest.param(20, marks=[pytest.mark.campaign, pytest.mark.timeout(900)])])
def test_each_sigterm_hands_over_without_an_overlap(server: Redis, tmp_path: Path, body: str, handovers: int) -> None:
    def events() -> list[list[str]]:
        return [line.split() for line in (tmp_path / "record").read_text().splitlines()]

    def hand_over() -> None:
        standby = reader.start("exec python program.py")
        eventually(lambda: "leader.standby" in standby.printed(), 60.0, "the standby waits")
        leader = copies[-1]
        copies.append(standby)
        leader.process.send_signal(signal.SIGTERM)
        assert leader.process.wait(60) == 0
        assert "work_failed" not in leader.printed()
        eventually(lambda: ["begins", str(standby.process.pid)] in events(), 60.0, "the standby works")

    backend = f"{server.url}?grace=0&namespace=test-{len(body)}-{handovers}"
    with Reader(tmp_path, TENURE_CONNECT=backend, TENURE_TIMEOUT="30", QUEUE_URL=server.url) as reader:
        reader.save("record", "")
        reader.save("program.py", PROGRAM.format(body=body))
        copies = [reader.start("exec python program.py")]
        eventually(events, 60.0, "the first leader works")
        for _ in range(handovers):
            hand_over()
    record = events()
    assert all(event == "begins" for event, _ in record[::2]), "two batches ran at once"
    assert record[1::2] == [["ends", pid] for _, pid in record[:-1:2]]
