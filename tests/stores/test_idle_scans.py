"""A store without an index is only scanned again after a job record has been written. The tests control the clock."""

from __future__ import annotations

import functools
import json
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.core.index import Position
from tenure.jobs import Run
from tenure.stores import Document, Seen, Store, lookup
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.store import MARK_CHECK_S, MARKED_FROM, RESCAN_MAX_S, RESCANNED_PER_S, SCAN_MARK
from tests.stores.support_index import TIMEOUT_S, call, put
from tests.stores.support_memory import url as url
from tests.support import eventually

pytestmark = [pytest.mark.quick, pytest.mark.shows("V46")]
POLL_S = 0.4


class Unindexed(MemoryStore):
    """Counts what is read. A scan has pages of 250 documents, and ``refused`` are the requests for the mark to fail."""

    take, indexed, queue_sizes, keeps_waiting_lists = Store.take, Store.indexed, Store.queue_sizes, False
    now = page_s = 0.0
    scanned = mark_reads = 0
    refused: tuple[str, ...] = ()
    loses_response = False

    def read(self, key: str, timeout: float) -> Seen:
        if key == SCAN_MARK:
            Unindexed.mark_reads += 1
        return super().read(key, timeout)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        if key == SCAN_MARK and ("delete" if new is None else "create") in self.refused:
            raise ConnectionResetError
        answer = super().swap(key, version, new, timeout)
        if key.startswith("r/") and self.loses_response:
            Unindexed.loses_response = False
            raise ConnectionResetError
        return answer

    def scan(self, prefix: str, cursor: Any, timeout: float) -> tuple[dict[str, Seen], object | None]:
        rest = [each for each in super().scan(prefix, None, timeout)[0].items() if each[0] > (cursor or "")]
        Unindexed.scanned += sum("/finished/" in key for key, _ in rest[:250])
        Unindexed.now += self.page_s
        return dict(rest[:250]), rest[249][0] if len(rest) > 250 else None


@pytest.fixture(autouse=True)
def unindexed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.stores.providers.memory.MemoryStore", Unindexed)
    for name in ("now", "page_s", "scanned", "mark_reads", "refused", "loses_response"):
        monkeypatch.setattr(Unindexed, name, getattr(Unindexed, name))
    for module in ("store", "invalidator"):
        monkeypatch.setattr(f"tenure.stores.{module}.boot_clock", lambda: Unindexed.now)


@pytest.fixture
def reader(url: str) -> Iterator[tenure.Coordinator]:
    with tenure.connect(url, timeout=TIMEOUT_S) as opened:
        yield opened


@pytest.fixture
def writer(url: str) -> Iterator[tenure.Coordinator]:
    with tenure.connect(url, timeout=TIMEOUT_S) as opened:
        yield opened


def write_silently(url: str, queue: str, count: int) -> None:
    """Write as a process does that is killed before it deletes the mark."""
    value = json.dumps({"body": {"position": {"queue": queue, "time": 1}}}).encode()
    store = Unindexed(url, lookup.NAMESPACE)
    for number in range(count):
        store.swap(f"r/job/{queue}/{number}", None, Document("1", value), TIMEOUT_S)


def ready(coordinator: tenure.Coordinator) -> int:
    return sum(size.records for size in call(coordinator, "queue_sizes", "ready").values())


def poll(coordinator: tenure.Coordinator, seconds: float) -> None:
    until = Unindexed.now + seconds
    while Unindexed.now < until:
        ready(coordinator)
        Unindexed.now += POLL_S


@pytest.mark.parametrize(("finished", "page_s"), [(200, 0.0), (2000, 0.0), (2000, 4.0)])
def test_idle_reads_do_not_grow_with_finished_runs(
    url: str, reader: tenure.Coordinator, finished: int, page_s: float
) -> None:
    write_silently(url, "finished", finished)
    ready(reader)
    Unindexed.page_s = page_s
    poll(reader, 100)
    Unindexed.scanned = 0
    poll(reader, 240)
    assert 0 < Unindexed.scanned <= 240 * RESCANNED_PER_S


@pytest.mark.parametrize("pause_s", [0.0, MARK_CHECK_S / 3, MARK_CHECK_S * 0.99, MARK_CHECK_S * 1.1, 3.0])
def test_every_write_is_listed_at_once(
    url: str, reader: tenure.Coordinator, writer: tenure.Coordinator, pause_s: float
) -> None:
    write_silently(url, "finished", 2 * MARKED_FROM)
    for count in range(1, 11):
        put(reader if count % 5 == 0 else writer, f"job/{count}", Position("ready", 1))
        for _ in range(3):
            assert ready(reader) == count
            Unindexed.now += pause_s / 3


def test_busy_writer_rarely_looks_for_the_mark(writer: tenure.Coordinator) -> None:
    for number in range(100):
        put(writer, f"job/{number}", Position("ready", 1))
        Unindexed.now += MARK_CHECK_S / 20
    writer.records.put("not-of-a-job", b"")
    assert Unindexed.mark_reads == 5


@pytest.mark.parametrize("finished", [MARKED_FROM - 1, 1000, 8000])
def test_write_of_a_killed_process_is_found(url: str, reader: tenure.Coordinator, finished: int) -> None:
    write_silently(url, "finished", finished)
    poll(reader, 2)
    write_silently(url, "ready", 1)
    poll(reader, 0 if finished < MARKED_FROM else min(finished / RESCANNED_PER_S, RESCAN_MAX_S))
    assert ready(reader) == 1


def test_adapter_that_wraps_the_default_index_lists_every_write(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Unindexed, "indexed", functools.partialmethod(Store.indexed))
    write_silently(url, "finished", MARKED_FROM)
    with tenure.connect(url, timeout=TIMEOUT_S) as coordinator:
        poll(coordinator, 2)
        put(coordinator, "job/new", Position("ready", 1))
        assert ready(coordinator) == 1


def test_write_whose_response_is_lost_is_listed_at_once(
    url: str, reader: tenure.Coordinator, writer: tenure.Coordinator
) -> None:
    write_silently(url, "finished", 1000)
    poll(reader, 2)
    Unindexed.loses_response = True
    put(writer, "job/a", Position("ready", 1))
    assert ready(reader) == 1


def test_failed_deletion_of_the_mark_fails_no_write_and_is_repeated(
    url: str, reader: tenure.Coordinator, writer: tenure.Coordinator
) -> None:
    write_silently(url, "finished", 1000)
    poll(reader, 2)
    Unindexed.refused = ("delete",)
    put(writer, "job/a", Position("ready", 1))
    Unindexed.refused = ()
    ready(writer)
    assert ready(reader) == 1


def test_reader_that_cannot_create_the_mark_scans_every_time(url: str, reader: tenure.Coordinator) -> None:
    Unindexed.refused = ("create",)
    write_silently(url, "finished", 1000)
    poll(reader, 2)
    write_silently(url, "ready", 1)
    assert ready(reader) == 1


def test_idle_worker_stops_scanning_and_still_starts_a_run(
    url: str, reader: tenure.Coordinator, writer: tenure.Coordinator
) -> None:
    def is_resting() -> bool:
        Unindexed.now += MARK_CHECK_S
        scanned, mark_reads = Unindexed.scanned, Unindexed.mark_reads
        eventually(lambda: Unindexed.mark_reads > mark_reads + 2, TIMEOUT_S)
        return Unindexed.scanned == scanned

    def work(run: Run) -> None:
        started.append(run.id)

    started: list[str] = []
    write_silently(url, "finished", 1000)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tenure.jobs.worker.dispatcher.POLL_S", 0.05)
        with tenure.job(reader, "job")(work):
            eventually(is_resting, TIMEOUT_S)
            tenure.job(writer, "job")(work).submit("a")
            eventually(lambda: started == ["a"], TIMEOUT_S)
            eventually(is_resting, TIMEOUT_S)
