"""Tests of what a process publishes about its elections, what that costs, and how an operator acts on it."""

from __future__ import annotations

import asyncio
import functools
import gc
import os
import random
import threading
from collections import Counter
from contextlib import closing
from typing import Any

import pytest

import tenure
from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tenure.core.values import Outcome, Record
from tenure.electors.reports import records as reports
from tenure.electors.reports import reporter, step_downs, writer
from tenure.electors.reports.editing import ElectionRefused, forget_election
from tenure.electors.reports.status import read_elections
from tenure.electors.reports.step_downs import request_step_down
from tenure.runtime.errors import Unavailable, UsageError
from tenure.runtime.steps import without_loop
from tenure.strategic import RankedStrategy
from tenure.testing import FakeCoordinator, eventually
from tests.electors.reports.support import (
    check_storage_with_many_names,
    check_storage_with_short_lived_processes,
    stored,
)
from tests.electors.support_presence import WITHIN_S, Fleet, elections
from tests.electors.support_presence import fleet as fleet

CALLS = ("acquire", "release", "state", "leases", "read_record", "write_record", "records", "ready")


def count_calls(coordinator: tenure.Coordinator) -> Counter[str]:
    backend, counts = coordinator._backend, Counter[str]()

    def counted(name: str, call: Any, *args: Any) -> Any:
        counts[name] += 1
        return call(*args)

    for name in CALLS:
        setattr(backend, name, functools.partial(counted, name, getattr(backend, name)))
    return counts


def test_a_latch_is_listed_with_its_leader_its_standbys_and_the_reason(fleet: Fleet) -> None:
    for rank, node_id in enumerate("abc"):
        fleet.latch(node_id, strategy=RankedStrategy(), rank=rank)
        lease = fleet.leader().lease
    fleet.advance(2)
    found = elections(fleet.observer)["consumer"]
    assert lease is not None
    assert lease._state.choice
    assert (found.kind, found.state, found.standbys, found.last_error) == ("latch", "led", ("b", "c"), None)
    assert [(each.node_id, each.token) for each in found.leaders] == [("a", lease.token)]
    assert (found.strategy, found.choice) == ("RankedStrategy", lease._state.choice)


@pytest.mark.parametrize("others", ["", "bc"])
def test_a_killed_leader_is_never_a_standby_and_its_lease_is_said_to_have_expired(fleet: Fleet, others: str) -> None:
    fleet.latch("a")
    killed = fleet.leader()
    for node_id in others:
        fleet.latch(node_id)
    fleet.kill(killed)
    for _ in range(15):
        fleet.advance(1)
        assert "a" not in elections(fleet.observer)["consumer"].standbys
    expired = ("The lease of a expired, because that process stopped responding.",)
    assert elections(fleet.observer)["consumer"].lost_leases == expired
    assert sorted(fleet.participants("consumer")) == list(others)

    # A new process moves the dead one's report into the archive.
    fleet.advance(reports.SILENT_S)
    fleet.latch("d")
    assert elections(fleet.observer)["consumer"].lost_leases == expired
    fleet.stop(fleet.leader())
    fleet.until(lambda: not elections(fleet.observer)["consumer"].lost_leases)


def test_a_process_that_has_just_released_its_lease_is_a_standby_before_it_reports_that(fleet: Fleet) -> None:
    process = fleet.process("a")
    participant = reporter.ElectionReporter(process, "consumer", "leader", tenure.ElectionOptions())
    with tenure.Lock(process, "consumer") as lease:
        participant.elected(lease)
        fleet.advance(writer.WRITE_GAP_S)
    found = elections(fleet.observer)["consumer"]
    assert (found.standbys, found.lost_leases) == (("a",), ())


def test_a_killed_standby_is_not_listed_once_its_report_is_overdue(fleet: Fleet) -> None:
    fleet.latch("a")
    fleet.leader()
    fleet.kill(fleet.latch("b"))
    fleet.advance(15)
    found = elections(fleet.observer)["consumer"]
    assert (found.standbys, found.lost_leases) == ((), ())
    with pytest.raises(ElectionRefused, match="no standby"):
        without_loop(request_step_down(fleet.observer, "consumer"))


def test_a_killed_supervisor_is_a_standby_no_longer_than_its_lease_time(fleet: Fleet) -> None:
    process = fleet.process("a")
    with tenure.Supervisor(process, list, print, name="tenants", lease_time=5):
        fleet.until(lambda: fleet.participants("tenants") == ["a"], step_s=0.01)
        fleet.crash(process)
        fleet.advance(5)
        assert fleet.participants("tenants") == []


def test_run_if_leader_makes_two_requests_and_its_names_are_published_at_a_limited_rate(fleet: Fleet) -> None:
    process = fleet.process("web")
    elector, counts = tenure.LeaderElector(process), count_calls(process)
    for number in range(100):
        elector.run_if_leader(f"order-{number}", int)
    with pytest.raises(ValueError, match="'x'"):
        elector.run_if_leader("report", int, "x")
    fleet.advance(writer.ELECTOR_DELAY_S - 1)
    assert counts == {"acquire": 101, "release": 101}
    fleet.advance(3600)
    assert counts == {"acquire": 101, "release": 101, "records": 1, "write_record": 1}
    found = elections(fleet.observer)["report"]
    assert (found.kind, found.state) == ("elector", "idle")
    assert found.last_error is not None
    assert found.last_error.message.startswith("ValueError: invalid literal")


@pytest.mark.parametrize("names", [1000])
def test_many_names_leave_a_bounded_amount_of_data_and_keep_a_rare_name(fleet: Fleet, names: int) -> None:
    check_storage_with_many_names(fleet, names)


@pytest.mark.parametrize("processes", [60])
def test_short_lived_processes_leave_a_bounded_amount_of_data_and_the_lasting_rows(
    fleet: Fleet, processes: int
) -> None:
    check_storage_with_short_lived_processes(fleet, processes)


def test_a_thousand_latches_are_one_record_one_watcher_and_a_few_listings(fleet: Fleet) -> None:
    async def main() -> None:
        process = fleet.process("web")
        latches = [tenure.aio.LeaderLatch(process, os.urandom(16).hex()) for _ in range(1000)]
        for latch in latches:
            latch.start()
        for latch in latches:
            await latch.wait()
        fleet.advance(5)
        counts = count_calls(process)
        fleet.advance(60)
        assert counts == {"write_record": 6, "read_record": 30}
        counts = count_calls(fleet.observer)
        found = await read_elections(fleet.observer.aio)
        assert counts["records"] == counts["read_record"] == 1
        assert counts.total() <= 12
        assert Counter(each.state for each in found) == {"led": 1000}
        await asyncio.gather(*(latch.close() for latch in latches))

    asyncio.run(main())


def test_an_unreadable_entry_is_logged_and_hides_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    logged = list[object]()
    monkeypatch.setattr(reports, "log_unreadable", logged.append)
    broken: Any = "many"
    entries = [reports.ElectionEntry("a", "latch", active=broken), reports.ElectionEntry("b", "latch")]
    header = reports.Header(reports.FORMAT, 1.0)
    _, _, body = without_loop(reports.encoded(header, entries)).partition(b"\n")
    assert [each.name for each in reports.ElectionReport(b"key", 1, header, body).entries(1.0)] == [
        reports.UNREADABLE,
        "b",
    ]
    assert len(logged) == 1


def test_a_report_that_is_too_large_loses_details_before_elections() -> None:
    randomness = random.Random(1)

    def stored_entries(count: int) -> list[reports.ElectionEntry]:
        failures = [reports.Failures("web", randomness.randbytes(100).hex(), 1, 1.0, (1.0,)) for _ in range(count)]
        entries = [reports.ElectionEntry(f"name-{n}", "latch", failures=each) for n, each in enumerate(failures)]
        value = without_loop(reports.encoded(reports.Header(reports.FORMAT, 1.0), entries))
        assert len(value) <= RECORD_VALUE_MAX_BYTES
        report = reports.ElectionReport.of(b"", Record(value, 1, None))
        assert report is not None
        return list(report.entries(1.0))

    assert len(stored_entries(1000)) == 1000
    assert 1000 < len(stored_entries(5000)) < 5000


def test_an_entry_that_is_seen_twice_counts_once() -> None:
    failures = reports.Failures("web", "KeyError", 9, 1.0, (6.0, 7.0, 8.0, 9.0))
    entry = reports.ElectionEntry(
        "a", "latch", at=9.0, failures=failures, terms=(reports.ReportedTerm(1, 0, 1.0, 1.0),)
    )
    assert reports.merged([entry, entry]) == entry


def test_the_records_are_out_of_sight(fleet: Fleet) -> None:
    records = fleet.observer.records
    with records.watch() as watch:
        fleet.latch("web")
        fleet.leader()
        fleet.advance(20)
        records.put("zebra", b"")
        assert stored(fleet.observer)
        assert next(watch)[0] == "zebra"
    assert [key for key, _ in records.list()] == ["zebra"]
    assert [each.name for each in fleet.observer.leases()] == ["consumer"]


@pytest.mark.parametrize("value", [b"", b"[]\n", b'{"format":4,"at":1}\n', b'{"format":3,"at":1}\nnot compressed'])
def test_unreadable_records_are_ignored(fleet: Fleet, value: bytes) -> None:
    for key in (reports.PROCESSES + b"other", reports.ARCHIVE, reports.STEP_DOWNS):
        fleet.observer.records.put(key.decode(), value)
    fleet.latch("web")
    fleet.leader()
    assert fleet.seen_during(5) == []


def test_full_storage_affects_neither_the_latch_nor_closing(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    process, refused = fleet.process("web"), list[object]()

    def refuse(write: object, timeout_s: float) -> None:
        refused.append(write)
        raise Unavailable("the records are full")

    with closing(tenure.LeaderLatch(process, "consumer")) as latch:
        with monkeypatch.context() as patch:
            patch.setattr(process._backend, "write_record", refuse)
            latch.start()
            assert latch.wait(WITHIN_S)
            fleet.advance(20)
            assert latch.is_leader
            # The opening of the term and the first report are tried at once, and only the report is retried.
            assert 0 < len(refused) <= 2 + 20 / writer.RETRY_S
        fleet.advance(writer.RETRY_S)
        assert list(elections(fleet.observer)) == ["consumer"]


def test_an_outage_delays_closing_no_longer_than_the_last_write_may_take(fleet: Fleet) -> None:
    process = fleet.process("web")
    tenure.LeaderElector(process).run_if_leader("report", int)
    fleet.observer._io.run(fleet._connectors[process].block())
    fleet.advance(writer.ELECTOR_DELAY_S + 1)
    process._close_soon(5)
    fleet.advance(writer.LAST_WRITE_S + 0.05)
    assert process._backend.loop.stopped


def test_publishing_starts_no_thread_and_does_not_keep_a_coordinator_open() -> None:
    coordinator = tenure.local()
    loop, threads = coordinator._backend.loop, set(threading.enumerate())
    tenure.LeaderElector(coordinator).run_if_leader("report", int)
    assert set(threading.enumerate()) <= threads
    del coordinator
    eventually(lambda: gc.collect() >= 0 and loop.stopped, WITHIN_S)


def test_liveness_is_judged_by_the_clock_of_the_backend(monkeypatch: pytest.MonkeyPatch) -> None:
    with tenure.connect("memory://skewed") as reader, tenure.connect("memory://skewed") as behind:
        loop = behind._backend.loop
        monkeypatch.setattr(loop, "wall", lambda wall=loop.wall: wall() - 3600)
        with (
            closing(tenure.LeaderLatch(behind, "consumer")) as leader,
            closing(tenure.LeaderLatch(behind, "consumer")) as standby,
        ):
            leader.start()
            standby.start()
            eventually(lambda: [len(each.standbys) for each in elections(reader).values() if each.leaders] == [1], 30)


def test_only_an_election_without_participants_can_be_forgotten_and_it_returns_when_used(fleet: Fleet) -> None:
    latch = fleet.latch("web")
    with pytest.raises(ElectionRefused, match="still has participants, such as web"):
        without_loop(forget_election(fleet.observer, "consumer"))
    latch.close()
    fleet.advance(2)
    assert elections(fleet.observer)["consumer"].state == "stopped"
    without_loop(forget_election(fleet.observer, "consumer"))
    fleet.close(latch._coordinator)
    fleet.latch("other", "other")
    assert list(elections(fleet.observer)) == ["other"]
    with pytest.raises(ElectionRefused, match="no election named"):
        without_loop(forget_election(fleet.observer, "consumer"))
    fleet.stop(fleet.latch("again"))
    assert elections(fleet.observer)["consumer"].state == "stopped"


def test_a_leader_keeps_its_lease_until_it_has_stopped_and_the_request_spares_later_leaders(fleet: Fleet) -> None:
    stopping, stopped = threading.Event(), threading.Event()

    def stop(lease: tenure.Lease) -> None:
        stopping.set()
        stopped.wait(WITHIN_S)

    first = fleet.latch("a", on_lost=stop)
    fleet.leader()
    second = fleet.latch("b")
    old = without_loop(request_step_down(fleet.observer, "consumer"))
    fleet.until(stopping.is_set)
    fleet.advance(60)
    assert [each.token for each in fleet.observer.leases()] == [old.token]
    stopped.set()
    assert second.wait(WITHIN_S)
    fleet.stop(second)
    assert first.wait(WITHIN_S)
    counts, lease = count_calls(first._coordinator), first.lease  # type: ignore[arg-type]
    fleet.until(lambda: counts["read_record"] > 5)
    assert first.lease is lease


def test_a_step_down_that_cannot_work_is_refused(fleet: Fleet) -> None:
    def request(name: str, **choice: Any) -> str:
        return without_loop(request_step_down(fleet.observer, name, **choice)).node_id

    with pytest.raises(ElectionRefused, match="nobody leads"):
        request("consumer")
    with fleet.observer.acquire("plain"), pytest.raises(ElectionRefused, match="not as a running leader or latch"):  # type: ignore[union-attr]
        request("plain")
    for node_id in "ab":
        assert fleet.latch(node_id, max_leaders=2).wait(WITHIN_S)
    fleet.advance(2)
    with pytest.raises(ElectionRefused, match="no standby"):
        request("consumer", slot=0)
    fleet.latch("c", max_leaders=2)
    with pytest.raises(UsageError, match=r"has 2 leaders.*a in slot 0, b in slot 1"):
        request("consumer")
    with pytest.raises(UsageError, match="no such leader"):
        request("consumer", node_id="c")
    assert (request("consumer", slot=1), request("consumer", node_id="a")) == ("b", "a")


def test_a_holder_without_a_latch_can_be_asked_to_step_down(
    tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "tenure")

    async def main() -> None:
        asked: asyncio.Future[tuple[int, float]] = asyncio.get_running_loop().create_future()
        options = tenure.ElectionOptions()
        holder = reporter.ElectionReporter(
            tenure_fake, "a", "elector", options, None, lambda *args: asked.set_result(args)
        )
        reporter.ElectionReporter(tenure_fake, "a", "elector", tenure.ElectionOptions(node_id="standby"))
        lease = await tenure_fake.aio.acquire("a")
        assert lease is not None
        holder.elected(lease)
        tenure_fake.clock.advance(2)
        await request_step_down(tenure_fake.aio, "a", backoff_s=7)
        tenure_fake.clock.advance(step_downs.STEP_DOWN_POLL_S)
        assert await asked == (lease.token, 7)
        eventually(lambda: f"election.step_down name=a token={lease.token}" in caplog.text, WITHIN_S)
        holder.ended(lease, Outcome.COMPLETED)
        await lease.release()

    asyncio.run(main())
