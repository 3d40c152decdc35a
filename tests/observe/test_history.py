"""Tests that ``History`` records every run of every elector type, and that a faulty sink cannot affect a run."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

import tenure
import tenure.electors
from tenure import ElectionOptions, Unavailable, UsageError, leader_only
from tenure.observe import history
from tenure.observe.delivery import BATCH_MAX, QUEUED_MAX, DeliveryQueue
from tenure.observe.history import History, LoggingSink, MemorySink, RunRecord, SQLiteSink, overlaps, takeovers
from tenure.observe.recorder import MESSAGE_MAX
from tests.electors import support_forms
from tests.electors.stub_coordinator import StubCoordinator
from tests.electors.support_forms import FORMS, Form, failing
from tests.support import eventually

pytestmark = pytest.mark.quick


class Broken(Exception):
    pass


class Unprintable(Exception):
    def __str__(self) -> str:
        raise Broken


def blocking(coordinator: Any, kept: History, action: Callable[[], Any]) -> Any:
    return support_forms.blocking(coordinator, {"listeners": [kept]}, action)


@pytest.mark.parametrize("form", FORMS)
def test_every_elector_records_each_run_once_with_its_status(form: Form) -> None:
    memory = MemorySink()
    coordinator: Any = StubCoordinator()
    with History(memory, skipped=True) as kept:
        assert form(coordinator, {"listeners": [kept]}, lambda: 5) == 5
        with pytest.raises(Broken):
            form(coordinator, {"listeners": [kept]}, lambda: failing(Broken("x" * 1000)))
        with pytest.raises(tenure.LeaseLostError):
            form(coordinator, {"listeners": [kept]}, lambda: coordinator.lose("job"))
        with tenure.LeaderElector(coordinator).leading("job"):
            assert form(coordinator, {"listeners": [kept]}, lambda: 5) is None
    runs = memory.runs("job")
    assert [run.status for run in runs] == ["completed", "failed", "lost", "skipped"]
    assert [(run.token, run.slot, run.node_id) for run in runs] == [(n, 0, "fake") for n in (1, 2, 3)] + [(None,) * 3]
    assert [run.error_type for run in runs] == [None, "Broken", None, None]
    assert runs[1].message == "x" * MESSAGE_MAX
    assert len({run.run_id for run in runs}) == 4
    assert all(run.ended_at is not None and run.began_at <= run.ended_at for run in runs)
    assert (kept.dropped, kept.failed) == (0, 0)


def test_running_and_cancelled_runs_are_recorded() -> None:
    memory = MemorySink()
    coordinator: Any = StubCoordinator()
    with History(memory) as kept:

        def work() -> None:
            assert kept.flush()
            (run,) = memory.runs()
            assert (run.status, run.ended_at, run.token) == ("acquired", None, 1)
            raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            blocking(coordinator, kept, work)
        coordinator.grant_lost_leases = True
        with pytest.raises(tenure.LeaseLostError):
            blocking(coordinator, kept, work)
        coordinator.held["other"] = coordinator
        assert tenure.LeaderElector(coordinator, listeners=[kept]).run_if_leader("other", work) is None
    assert [(run.status, run.error_type) for run in memory.runs()] == [
        ("cancelled", "KeyboardInterrupt"),
        ("lost", None),
    ]


@pytest.mark.parametrize("mode", ["skip", "run_anyway"])
def test_run_without_lease_is_not_recorded_as_completed(mode: Any) -> None:
    memory = MemorySink()
    coordinator: Any = StubCoordinator()
    coordinator.grant = lambda *_: failing(Unavailable("no majority"))
    how: dict[str, Any] = {"failure_mode": mode}
    with History(memory, skipped=True) as kept:
        elector = tenure.LeaderElector(coordinator, listeners=[kept])
        tasks = tenure.aio.LeaderElector(coordinator, listeners=[kept])

        async def work() -> int:
            return 5

        leader_only(elector, "job", **how)(lambda: 5)()
        asyncio.run(leader_only(tasks, "job", **how)(work)())
        if mode == "run_anyway":
            with pytest.raises(Broken):
                leader_only(elector, "job", **how)(lambda: failing(Broken()))()
    expected: list[Any] = [("skipped", None, "Unavailable")] * 2
    if mode == "run_anyway":
        expected = [("unled", None, None)] * 2 + [("unled", None, "Broken")]
    assert [(run.status, run.token, run.error_type) for run in memory.runs()] == expected
    assert all(run.ended_at is not None for run in memory.runs())


class BadSink:
    """A sink that raises, or that hangs until the test releases it."""

    def __init__(self, error: type[BaseException] = Broken, *, hangs: bool = False) -> None:
        self.error = error
        self.proceed = threading.Event()
        self.begun = threading.Event()
        self.hangs = hangs
        self.taken = 0

    def write(self, records: Sequence[RunRecord]) -> None:
        self.begun.set()
        if not self.hangs:
            raise self.error("disk full")
        self.proceed.wait(60)
        self.taken += len(records)

    def close(self) -> None:
        raise self.error("close")


@pytest.mark.parametrize("error", [Broken, SystemExit])
def test_failing_sink_does_not_affect_runs_or_other_sinks(
    error: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    memory = MemorySink()
    with tenure.local() as coordinator, History(BadSink(error), memory) as kept:
        for _ in range(3):
            assert blocking(coordinator, kept, lambda: 5) == 5
            assert kept.flush()
        assert kept.failed == 6
        assert kept.close()
    assert len(memory.runs()) == 3
    assert {
        record.getMessage().split()[0] for record in caplog.records if record.name.startswith("tenure.observe")
    } == {"history.failed"}


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_queue_with_dead_thread_does_not_report_successful_flush() -> None:
    def die(_: object) -> None:
        raise SystemExit

    feed: DeliveryQueue[int] = DeliveryQueue("history", die)
    feed.put(1)
    eventually(lambda: not feed._feeds.get().thread.is_alive(), 10, "the thread has died")
    feed.put(2)
    assert not feed.mark().wait(0.01)
    assert not feed.close(0.01)


@pytest.mark.full
def test_hanging_sink_does_not_block_runs_and_its_queue_is_bounded(caplog: pytest.LogCaptureFixture) -> None:
    sink, memory = BadSink(hangs=True), MemorySink()
    coordinator: Any = StubCoordinator()
    kept = History(sink, memory)
    assert blocking(coordinator, kept, lambda: 5) == 5
    assert sink.begun.wait(20)
    for _ in range(QUEUED_MAX // 2 + 2 * BATCH_MAX):
        assert blocking(coordinator, kept, lambda: 5) == 5
    assert kept.dropped > 0
    assert kept._queues[0]._feeds.get().entries.qsize() <= QUEUED_MAX
    assert not kept.flush(limit=0)
    assert not kept.close(limit=0.01)
    sink.proceed.set()
    assert kept.close(limit=20)
    assert sink.taken >= QUEUED_MAX - BATCH_MAX
    assert [record.getMessage().split()[0] for record in caplog.records if record.name.startswith("tenure")].count(
        "history.full"
    ) >= 1


def test_unprintable_error_and_closed_history_do_not_affect_runs() -> None:
    memory = MemorySink()
    coordinator: Any = StubCoordinator()
    with History(memory) as kept, pytest.raises(Unprintable):
        blocking(coordinator, kept, lambda: failing(Unprintable()))
    assert [run.message for run in memory.runs()] == ["str() of the exception raised Broken"]
    assert blocking(coordinator, kept, lambda: 5) == 5
    assert kept.dropped == 2
    assert kept.close()
    assert kept.flush()


def test_sqlite_sink_keeps_newest_records_and_can_be_shared(tmp_path: Path) -> None:
    path = str(tmp_path / "runs.db")
    coordinator: Any = StubCoordinator()
    for _ in range(2):
        with History(SQLiteSink(path, keep=5)) as kept:
            for _ in range(4):
                blocking(coordinator, kept, lambda: 5)
    runs = SQLiteSink(path).runs("job")
    assert [run.token for run in runs] == [4, 5, 6, 7, 8]
    assert {run.status for run in runs} == {"completed"}
    assert SQLiteSink(path).runs("other") == []
    with sqlite3.connect(path) as connection:
        connection.execute("UPDATE tenure_runs SET began_at = began_at - 100 WHERE token < 6")
    connection.close()
    sink = SQLiteSink(path, keep_for=50)
    sink.write([RunRecord("id", "job", "skipped", runs[-1].began_at)])
    assert [run.token for run in sink.runs()] == [6, 7, 8, None]


def test_unusable_sqlite_file_does_not_affect_runs(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "text").write_text("no database at all, " * 100)
    coordinator: Any = StubCoordinator()
    for path in (tmp_path / "text", tmp_path, tmp_path / "missing" / "runs.db"):
        with History(SQLiteSink(str(path))) as kept:
            assert blocking(coordinator, kept, lambda: 5) == 5
        assert kept.failed == 2


def test_logging_sink_logs_each_status_change(caplog: pytest.LogCaptureFixture) -> None:
    coordinator: Any = StubCoordinator()
    with caplog.at_level(logging.INFO, "tenure.runs"), History(LoggingSink()) as kept:
        blocking(coordinator, kept, lambda: 5)
        with pytest.raises(Broken):
            blocking(coordinator, kept, lambda: failing(Broken("mine")))
    lines = [
        (record.levelname, *record.getMessage().split()[:2])
        for record in caplog.records
        if record.name.startswith("tenure")
    ]
    assert [line[1] for line in lines] == ["run.acquired", "run.completed", "run.acquired", "run.failed"]
    assert lines[3] == ("WARNING", "run.failed", "name=job")
    assert "error=Broken message='mine'" in caplog.text


def test_memory_sink_keeps_newest_records() -> None:
    memory = MemorySink(keep=2)
    memory.write([RunRecord(str(n), "job", "acquired", n) for n in range(4)])
    memory.write([RunRecord("2", "job", "completed", 2, 3)])
    assert [(run.run_id, run.status) for run in memory.runs()] == [("2", "completed"), ("3", "acquired")]


def run(
    name: str, token: int | None, node: str | None, began: float, ended: float | None, slot: int | None = 0
) -> RunRecord:
    status: Any = "completed" if token else "unled"
    return RunRecord(f"{name}{began}{node}", name, status, began, ended, node, slot, token)


def test_takeovers_are_ordered_by_token() -> None:
    a1, b2, b3 = run("x", 1, "a", 9, 10), run("x", 2, "b", 5, 6), run("x", 3, "b", 7, 8)
    others = [run("y", 4, "a", 1, 2), run("x", 5, "a", 1, 2, slot=1), run("x", None, None, 5, 6, slot=None)]
    assert [(t.before, t.after) for t in takeovers([b3, *others, b2, a1])] == [(a1, b2)]


def test_overlaps_require_same_name_and_slot() -> None:
    first, inside, after = run("x", 1, "a", 0, 10), run("x", 2, "b", 5, 6), run("x", 3, "b", 10, 11)
    others = [run("y", 4, "a", 5, 6), run("x", 5, "a", 5, 6, slot=1), run("x", 6, "c", -1, None)]
    assert [(o.first, o.second) for o in overlaps([after, inside, *others, first])] == [(first, inside)]
    unled = run("x", None, None, 9, 12, slot=None)
    assert [(o.first, o.second) for o in overlaps([unled, first, after])] == [(first, unled), (unled, after)]
    skipped = RunRecord("s", "x", "skipped", 5, 6)
    assert overlaps([first, skipped]) == []


def test_invalid_arguments_are_rejected(tmp_path: Path) -> None:
    coordinator: Any = StubCoordinator()
    wrong: list[Callable[[], Any]] = [
        History,
        lambda: History(MemorySink),  # type: ignore[arg-type]
        lambda: History(7),  # type: ignore[arg-type]
        lambda: History(MemorySink(), skipped=1),  # type: ignore[arg-type]
        lambda: MemorySink(0),
        lambda: MemorySink(True),
        lambda: SQLiteSink(""),
        lambda: SQLiteSink(":memory:"),
        lambda: SQLiteSink(str(tmp_path / "x"), keep=0),
        lambda: SQLiteSink(str(tmp_path / "x"), keep_for=0.5),
        lambda: tenure.LeaderElector(coordinator, listeners=[MemorySink()]),  # type: ignore[list-item]
        lambda: tenure.electors.ThreadLeaderElector(coordinator, listeners=[7]),  # type: ignore[list-item]
    ]
    for make in wrong:
        with pytest.raises(UsageError):
            make()
    assert not list(tmp_path.iterdir())
    assert set(history.__all__) <= set(vars(history))


def test_tenant_elector_records_full_lease_names() -> None:
    memory = MemorySink()
    coordinator: Any = StubCoordinator()
    with History(memory) as kept:
        elector = tenure.LeaderElector(coordinator, ElectionOptions(), listeners=[kept]).for_tenant("acme")
        elector.run_if_leader("job", lambda: 5)
    assert [run.name for run in memory.runs()] == ["tenant:acme:job"]


@pytest.mark.full
def test_hanging_sink_does_not_block_interpreter_exit() -> None:
    script = """
import threading, tenure
from tenure.observe.history import History
class Sink:
    def write(self, records): threading.Event().wait()
    def close(self): pass
with tenure.local() as coordinator:
    tenure.LeaderElector(coordinator, listeners=[History(Sink())]).run_if_leader("job", print)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)
