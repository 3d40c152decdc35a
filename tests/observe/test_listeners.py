"""Tests that listeners and metrics receive the same events from every elector type, and cannot affect a run."""

from __future__ import annotations

import asyncio
import gc
import logging
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

import tenure
import tenure.electors
from tenure import Unavailable, UsageError, leader_only
from tenure.observe import ElectionEvent, ElectionListener
from tenure.observe.delivery import QUEUED_MAX
from tenure.observe.history import History, MemorySink
from tenure.observe.listeners import flush
from tenure.observe.metrics import MemoryMetrics, Metrics, Observed
from tenure.testing import FakeCoordinator
from tests.electors.stub_coordinator import StubCoordinator
from tests.electors.support_forms import FORMS, Form, failing


class Broken(Exception):
    pass


class RecordingListener(ElectionListener):
    """A listener that records the events that it receives."""

    def __init__(self) -> None:
        self.events: list[tuple[str, ElectionEvent]] = []

    def on_elected(self, event: ElectionEvent) -> None:
        self.events.append(("elected", event))

    def on_lost(self, event: ElectionEvent) -> None:
        self.events.append(("lost", event))

    def on_released(self, event: ElectionEvent) -> None:
        self.events.append(("released", event))

    def on_skipped(self, event: ElectionEvent) -> None:
        self.events.append(("skipped", event))

    def on_action_failed(self, event: ElectionEvent) -> None:
        self.events.append(("failed", event))

    def take(self) -> list[tuple[str, str, int | None]]:
        assert flush(20)
        events, self.events = self.events, []
        return [(what, event.reason, event.token) for what, event in events]


@pytest.mark.parametrize("form", FORMS)
def test_every_elector_reports_each_run_with_its_outcome(form: Form) -> None:
    notes = RecordingListener()
    coordinator: Any = StubCoordinator()
    to: dict[str, Any] = {"listeners": [notes]}
    assert form(coordinator, to, lambda: 5) == 5
    assert notes.take() == [("elected", "", 1), ("released", "completed", 1)]
    error = Broken("mine")
    with pytest.raises(Broken):
        form(coordinator, to, lambda: failing(error))
    assert notes.events[0][1] == ElectionEvent("job", "", "fake", 0, 2) if flush(20) else None
    assert notes.events[1][1].error is error
    assert notes.take() == [("elected", "", 2), ("failed", "Broken", 2), ("released", "failed", 2)]
    with pytest.raises(tenure.LeaseLostError):
        form(coordinator, to, lambda: coordinator.lose("job"))
    assert notes.take() == [("elected", "", 3), ("lost", "expired", 3)]
    with tenure.LeaderElector(coordinator).leading("job"):
        assert form(coordinator, to, lambda: 5) is None
    assert notes.take() == [("skipped", "held", None)]


@pytest.mark.parametrize("form", FORMS)
def test_every_elector_updates_metrics(form: Form) -> None:
    metrics = MemoryMetrics()
    coordinator: Any = StubCoordinator()
    to: dict[str, Any] = {"listeners": [metrics]}
    for _ in range(2):
        form(coordinator, to, lambda: 5)
    with pytest.raises(Broken):
        form(coordinator, to, lambda: failing(Broken()))
    with pytest.raises(tenure.LeaseLostError):
        form(coordinator, to, lambda: coordinator.lose("job"))
    with tenure.LeaderElector(coordinator).leading("job"):
        form(coordinator, to, lambda: 5)
    coordinator.grant = lambda *_: failing(Unavailable("no majority"))
    with pytest.raises(Unavailable):
        form(coordinator, to, lambda: 5)
    assert flush(20)
    elections = {
        result: metrics.counted("elections", result=result) for result in ("elected", "skipped", "unavailable")
    }
    assert elections == {"elected": 4, "skipped": 1, "unavailable": 1}
    runs = {result: metrics.counted("runs", result=result, name="job") for result in ("completed", "failed", "lost")}
    assert runs == {"completed": 2, "failed": 1, "lost": 1}
    assert metrics.counted("lost", reason="expired") == 1
    assert (metrics.observed("wait_seconds").count, metrics.observed("held_seconds").count) == (6, 4)
    assert metrics.observed("held_seconds", name="other") == Observed(0, 0.0, 0.0)


def test_history_and_metrics_are_listeners_that_flush_waits_for() -> None:
    notes, memory, metrics = RecordingListener(), MemorySink(), MemoryMetrics()
    coordinator: Any = StubCoordinator()
    with History(memory) as history:
        tenure.LeaderElector(coordinator, listeners=[notes, history, metrics]).run_if_leader("job", int)
        assert flush(20)
        (record,), (_, event) = memory.runs(), notes.events[-1]
    assert (record.run_id, record.status, record.began_at, record.ended_at) == (
        event.run_id,
        event.outcome,
        event.began_at,
        event.at,
    )
    assert metrics.observed("held_seconds") == Observed(1, event.held, event.held)


def test_loss_is_reported_once_while_action_is_still_running() -> None:
    notes = RecordingListener()
    coordinator: Any = StubCoordinator()

    def work() -> None:
        lease = tenure.current_lease()
        assert lease is not None
        coordinator.lose("job")
        assert notes.take() == [("elected", "", 1), ("lost", "expired", 1)]

    with pytest.raises(tenure.LeaseLostError):
        tenure.LeaderElector(coordinator, listeners=[notes]).run_if_leader("job", work)
    assert notes.take() == []


def test_interrupted_and_unstarted_runs_are_reported() -> None:
    notes = RecordingListener()
    coordinator: Any = StubCoordinator()
    elector = tenure.LeaderElector(coordinator, listeners=[notes])
    with pytest.raises(KeyboardInterrupt):
        elector.run_if_leader("job", lambda: failing(KeyboardInterrupt()))
    assert notes.take() == [("elected", "", 1), ("released", "cancelled", 1)]
    coordinator.grant_lost_leases = True
    with pytest.raises(tenure.LeaseLostError):
        elector.run_if_leader("job", lambda: 5)
    assert notes.take() == [("elected", "", 2), ("lost", "expired", 2)]


def test_latch_reports_each_leadership_period() -> None:
    notes, metrics = RecordingListener(), MemoryMetrics()
    with tenure.local() as coordinator:
        with tenure.LeaderLatch(coordinator, "job", listeners=[notes, metrics]) as latch:
            assert latch.wait(20)

        async def main() -> None:
            latch = tenure.aio.LeaderLatch(coordinator, "job", listeners=[notes, metrics])
            await latch.for_tenant("acme").close()
            async with latch:
                assert await latch.wait(20)

        asyncio.run(main())
    events = notes.take()
    assert [(what, reason) for what, reason, _ in events] == [("elected", ""), ("released", "completed")] * 2
    assert metrics.counted("runs", result="completed", name="job") == 2


@pytest.mark.parametrize("mode", ["skip", "run_anyway"])
def test_outage_is_reported_according_to_failure_mode(mode: Any) -> None:
    notes, metrics = RecordingListener(), MemoryMetrics()
    coordinator: Any = StubCoordinator()
    outage = Unavailable("no majority")
    coordinator.grant = lambda *_: failing(outage)
    elector = tenure.LeaderElector(coordinator, listeners=[notes, metrics])
    leader_only(elector, "job", failure_mode=mode)(lambda: 5)()
    assert flush(20)
    if mode == "skip":
        assert notes.events[0][1] == ElectionEvent("job", "unavailable", error=outage)
    assert notes.take() == ([("skipped", "unavailable", None)] if mode == "skip" else [])
    assert metrics.counted("elections", result="unavailable") == 1
    assert metrics.counted("unled") == (mode == "run_anyway")


class BadListener(RecordingListener):
    """A listener that raises, or that hangs until the test releases it."""

    def __init__(self, *, hangs: bool = False) -> None:
        super().__init__()
        self.proceed = threading.Event()
        self.hangs = hangs
        self.calls = 0

    def on_elected(self, event: ElectionEvent) -> None:
        self.calls += 1
        if not self.hangs:
            raise SystemExit("mine")
        self.proceed.wait(60)


class BadMetrics(Metrics):
    def __init__(self, error: type[BaseException]) -> None:
        self.error = error

    def count(self, metric: str, labels: Any, amount: int) -> None:
        raise self.error

    observe: Any = count


def test_failing_listener_does_not_affect_runs_or_other_listeners(caplog: pytest.LogCaptureFixture) -> None:
    bad, notes, metrics = BadListener(), RecordingListener(), MemoryMetrics()
    coordinator: Any = StubCoordinator()
    elector = tenure.LeaderElector(coordinator, listeners=[bad, notes, metrics])
    for _ in range(3):
        assert elector.run_if_leader("job", lambda: 5) == 5
    assert len(notes.take()) == 6
    assert [what for what, _, _ in bad.take()] == ["released"] * 3
    assert flush(20)
    assert metrics.counted("listener_errors", name="job") == 3
    assert "listener.failed listener=BadListener call=on_elected name=job token=1" in caplog.text


@pytest.mark.parametrize("error", [Broken, SystemExit])
def test_failing_metrics_do_not_affect_runs(error: type[BaseException], caplog: pytest.LogCaptureFixture) -> None:
    coordinator: Any = StubCoordinator()
    elector = tenure.LeaderElector(coordinator, listeners=[BadMetrics(error)])
    for _ in range(3):
        assert elector.run_if_leader("job", lambda: 5) == 5
        assert flush(20)
    for method in ("on_elected", "on_ended"):
        assert caplog.text.count(f"listener.failed listener=BadMetrics call={method}") == 3


def test_hanging_listener_does_not_delay_release_and_its_queue_is_bounded(caplog: pytest.LogCaptureFixture) -> None:
    bad, notes = BadListener(hangs=True), RecordingListener()
    coordinator: Any = StubCoordinator()
    elector = tenure.LeaderElector(coordinator, listeners=[bad, notes])
    with caplog.at_level(logging.WARNING, "tenure.observe.delivery"):
        for _ in range(QUEUED_MAX // 2 + 300):
            assert elector.run_if_leader("job", lambda: 5) == 5
    assert coordinator.held == {}
    assert "listener.full" in caplog.text
    assert not flush(0.01)
    bad.proceed.set()
    assert flush(20)
    assert bad.calls <= QUEUED_MAX // 2 + 300
    assert notes.events[-1][0] == "released"


def test_shared_listener_is_called_in_order_on_one_thread() -> None:
    class Threads(RecordingListener):
        def on_elected(self, event: ElectionEvent) -> None:
            super().on_elected(event)
            threads.add(threading.get_ident())

    threads: set[int] = set()
    notes = Threads()
    coordinator: Any = StubCoordinator()
    for name in ("a", "b", "c"):
        tenure.LeaderElector(coordinator, listeners=[notes]).for_tenant("acme").run_if_leader(name, lambda: 5)
    assert [token for _, _, token in notes.take()] == [1, 1, 2, 2, 3, 3]
    assert len(threads) == 1
    assert threading.get_ident() not in threads


def test_listener_thread_exits_with_last_elector() -> None:
    before = {thread for thread in threading.enumerate() if thread.name == "tenure-listener"}
    elector = tenure.LeaderElector(StubCoordinator(), listeners=[RecordingListener()])  # type: ignore[arg-type]
    elector.run_if_leader("job", lambda: 5)
    (mine,) = {thread for thread in threading.enumerate() if thread.name == "tenure-listener"} - before
    del elector
    gc.collect()
    mine.join(20)
    assert not mine.is_alive()


def test_interpreter_exit_waits_for_listeners_with_timeout() -> None:
    script = """
import sys, threading, tenure
class Listener(tenure.observe.ElectionListener):
    def on_released(self, event):
        if sys.argv[1] == "hang":
            threading.Event().wait()
        print("told", event.reason)
with tenure.local() as coordinator:
    tenure.LeaderElector(coordinator, listeners=[Listener()]).run_if_leader("job", int)
"""
    for what, printed in (("tell", "told completed\n"), ("hang", "")):
        done = subprocess.run(
            [sys.executable, "-c", script, what], check=True, timeout=60, capture_output=True, text=True
        )
        assert done.stdout == printed


def test_lease_expiry_warning_is_counted(tenure_fake: FakeCoordinator) -> None:
    metrics = MemoryMetrics()
    elector = tenure.LeaderElector(tenure_fake, tenure.ElectionOptions(lease_time=10), listeners=[metrics])
    with pytest.raises(tenure.LeaseLostError), elector.leading("job"):
        tenure_fake.clock.advance(10)
    assert flush(20)
    assert metrics.counted("nearly_over", name="job") == 1
    assert metrics.counted("lost", reason="expired") == 1


def test_invalid_arguments_are_rejected() -> None:
    class Coroutines(ElectionListener):
        async def on_elected(self, event: ElectionEvent) -> None:  # type: ignore[override]
            """This is invalid because listener methods are never awaited."""

    class Nothing(ElectionListener):
        on_lost = None  # type: ignore[assignment]

    coordinator: Any = StubCoordinator()
    wrong: list[dict[str, Any]] = [
        {"listeners": RecordingListener()},
        {"listeners": 7},
        {"listeners": [7]},
        {"listeners": [RecordingListener]},
        {"listeners": [Coroutines()]},
        {"listeners": [Nothing()]},
        {"listeners": [7]},
        {"listeners": [MemoryMetrics]},
    ]
    makers: list[Callable[..., Any]] = [
        tenure.LeaderElector,
        partial(tenure.electors.ThreadLeaderGroupElector, options=tenure.ElectionOptions()),
        partial(tenure.LeaderLatch, name="job"),
    ]
    for make in makers:
        for arguments in wrong:
            with pytest.raises(UsageError):
                make(coordinator, **arguments)


def test_events_of_collected_electors_are_delivered_in_order_and_flushed() -> None:
    class Slow(RecordingListener):
        def __init__(self) -> None:
            super().__init__()
            self.concurrent = self.most = 0
            self.go = threading.Event()

        def on_elected(self, event: ElectionEvent) -> None:
            self.concurrent += 1
            self.most = max(self.most, self.concurrent)
            self.go.wait(20)
            super().on_elected(event)
            self.concurrent -= 1

    slow = Slow()
    with tenure.local() as coordinator:
        for _ in range(5):
            tenure.LeaderElector(coordinator, listeners=[slow]).run_if_leader("job", int)
            gc.collect()
        assert not flush(0.01)
        slow.go.set()
        tokens = [token for what, _, token in slow.take() if what == "elected"]
    assert (slow.most, len(tokens)) == (1, 5)
    assert tokens == sorted(token for token in tokens if token is not None)
