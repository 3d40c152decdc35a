"""Tests for ``tenure.testing``: the manual clock, simulated lease loss and outages, and ``NodeGroup``."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import tenure
import tenure.electors
import tenure.types
from tenure.core.limits import WAIT_MAX_S
from tenure.observe.listeners import flush
from tenure.observe.metrics import MemoryMetrics
from tenure.testing import FakeCoordinator, ManualClock, NodeGroup, eventually
from tenure.testing._manual_clock import PURGE_MIN_TIMERS, ManualEnv


def in_thread(results: list[Any], call: Any) -> threading.Thread:
    thread = threading.Thread(target=lambda: results.append(call()))
    thread.start()
    return thread


def test_clock_is_frozen_until_advanced(tenure_fake: FakeCoordinator) -> None:
    lease = tenure_fake.acquire("job", lease_time=60)
    assert lease is not None
    left = lease.remaining()
    assert lease.remaining() == left
    tenure_fake.clock.advance(timedelta(seconds=30))
    assert lease.remaining() == pytest.approx(left - 30)
    assert tenure_fake.acquire("job") is None
    tenure_fake.clock.advance(30)
    assert lease.lost.is_set()
    assert lease.confidence == "lost"
    following = tenure_fake.acquire("job")
    assert following is not None
    assert following.token > lease.token


def test_advance_renews_auto_extended_lease_and_serves_waiter(
    tenure_fake: FakeCoordinator,
) -> None:
    kept = tenure_fake.acquire("kept", lease_time=3, auto_extend=True)
    tenure_fake.acquire("short", lease_time=10)
    granted: list[Any] = []
    waiting = in_thread(granted, lambda: tenure_fake.acquire("short", wait_time=600))
    eventually(lambda: tenure_fake.state("short").waiters == 1)
    tenure_fake.clock.advance(9.9)
    assert not granted
    tenure_fake.clock.advance(50)
    waiting.join()
    assert granted[0].name == "short"
    assert kept is not None
    assert kept.confidence == "held"


def test_wait_times_out_only_after_wait_time(tenure_fake: FakeCoordinator) -> None:
    tenure_fake.acquire("job", lease_time=60)
    refused: list[Any] = []
    waiting = in_thread(refused, lambda: tenure_fake.acquire("job", wait_time=20))
    eventually(lambda: tenure_fake.state("job").waiters == 1)
    tenure_fake.clock.advance(19)
    assert not refused
    tenure_fake.clock.advance(2)
    waiting.join()
    assert refused == [None]


@pytest.mark.parametrize("real_time", [False, True])
def test_lose_invalidates_lease_and_frees_name(real_time: bool) -> None:
    coordinator = FakeCoordinator(real_time=real_time)
    taken = coordinator.acquire("job", lease_time=60, auto_extend=True)
    other = coordinator.acquire("other")
    two = [coordinator.acquire("pool", max_leaders=2) for _ in range(2)]
    assert coordinator.lose("job") == 1
    assert taken is not None
    assert taken.lost.is_set()
    assert coordinator.acquire("job") is not None
    assert coordinator.lose("pool", slot=1) == 1
    assert [lease.lost.is_set() for lease in two if lease is not None] == [False, True]
    assert coordinator.lose("nobody-has-it") == 0
    assert other is not None
    assert other.confidence == "held"
    coordinator.close(limit=0)


@pytest.mark.parametrize("real_time", [False, True])
def test_lose_passes_lease_to_waiter(real_time: bool) -> None:
    coordinator = FakeCoordinator(real_time=real_time)
    coordinator.acquire("job", lease_time=60)
    granted: list[Any] = []
    waiting = in_thread(granted, lambda: coordinator.acquire("job", wait_time=600))
    eventually(lambda: coordinator.state("job").waiters == 1)
    assert coordinator.lose("job") == 1
    waiting.join()
    assert granted[0].confidence == "held"
    assert coordinator.acquire("job") is None
    coordinator.close(limit=0)


def test_lose_affects_only_one_lease_of_a_set(tenure_fake: FakeCoordinator) -> None:
    taken = tenure_fake.acquire_all(["a", "b"], lease_time=60)
    assert taken is not None
    assert tenure_fake.lose("a") == 1
    assert [lease.confidence for lease in taken] == ["lost", "held"]
    assert tenure_fake.acquire("a") is not None
    assert tenure_fake.acquire("b") is None


def test_lose_cancels_running_action(tenure_fake: FakeCoordinator) -> None:
    async def main() -> Any:
        started = asyncio.Event()

        async def action() -> None:
            started.set()
            await asyncio.Event().wait()

        elector = tenure.aio.LeaderElector(tenure_fake)
        running = asyncio.ensure_future(elector.run_if_leader_result("job", action))
        await started.wait()
        tenure_fake.lose("job")
        return await running

    assert isinstance(asyncio.run(main()), tenure.LeaseLost)


@pytest.mark.parametrize("elector", [tenure.LeaderElector, tenure.LeaderGroupElector])
@pytest.mark.shows("G1")
def test_metrics_use_manual_clock(tenure_fake: FakeCoordinator, elector: Any) -> None:
    metrics = MemoryMetrics()
    elector(tenure_fake, tenure.ElectionOptions(), listeners=[metrics]).for_tenant("acme").run_if_leader(
        "job", lambda: tenure_fake.clock.advance(30)
    )
    assert flush(20)
    assert metrics.observed("held_seconds").total == 30.0
    assert metrics.observed("wait_seconds").total == 0.0


def test_watch_distinguishes_lose_from_expiry(tenure_fake: FakeCoordinator) -> None:
    watch = tenure_fake.watch("job")
    tenure_fake.acquire("job-1")
    tenure_fake.lose("job-1")
    tenure_fake.acquire("job-2", lease_time=5)
    tenure_fake.clock.advance(7)
    events = [next(watch) for _ in range(4)]
    watch.close()
    assert [(event.kind, event.reason) for event in events if isinstance(event, tenure.types.LeaseEvent)] == [
        ("granted", ""), ("released", "abandoned"), ("granted", ""), ("expired", "")
    ]  # fmt: skip


def test_outage_fails_calls_and_expires_leases_until_it_ends(tenure_fake: FakeCoordinator) -> None:
    def ask() -> Any:
        try:
            return tenure_fake.state("job")
        except tenure.Unavailable as error:
            return error

    def moved_until_answered() -> bool:
        tenure_fake.clock.advance(0.5)
        return bool(answers)

    lease = tenure_fake.acquire("job", lease_time=3, auto_extend=True)
    answers: list[Any] = []
    assert lease is not None
    with tenure_fake.outage():
        asking = in_thread(answers, ask)
        eventually(moved_until_answered)
        asking.join()
        assert isinstance(answers[0], tenure.Unavailable)
        tenure_fake.clock.advance(3)
        assert lease.lost.is_set()
    assert ask().name == "job"
    assert tenure_fake.acquire("job") is not None


def test_two_coordinators_may_share_a_clock() -> None:
    clock = ManualClock()
    with FakeCoordinator(clock) as one, FakeCoordinator(clock) as two:
        leases = [coordinator.acquire("job", lease_time=5) for coordinator in (one, two)]
        clock.advance(6)
        assert all(lease is not None and lease.lost.is_set() for lease in leases)


def test_close_does_not_hang_with_frozen_clock() -> None:
    coordinator = FakeCoordinator()
    lease = coordinator.acquire("job", lease_time=60)
    coordinator.close(limit=0.05)
    assert lease is not None
    assert lease.lost.is_set()


@pytest.mark.parametrize("seconds", [-0.001, WAIT_MAX_S + 1, float("nan"), "1"])
def test_advance_rejects_invalid_duration(seconds: Any) -> None:
    with pytest.raises(tenure.UsageError, match="seconds"):
        ManualClock().advance(seconds)


def test_advance_accepts_maximum_wait_time() -> None:
    clock = ManualClock()
    before = clock.now()
    clock.advance(WAIT_MAX_S)
    assert clock.now() == before + WAIT_MAX_S


def test_advance_from_callback_is_rejected(tenure_fake: FakeCoordinator) -> None:
    errors: list[Exception] = []

    def move() -> None:
        try:
            tenure_fake.clock.advance(1)
        except tenure.UsageError as error:
            errors.append(error)

    lease = tenure_fake.acquire("job", lease_time=5)
    assert lease is not None
    lease.lost.on_set(move)
    tenure_fake.lose("job")
    eventually(lambda: errors)
    assert "from the test" in str(errors[0])


@pytest.mark.parametrize("disturb", ["lose", "outage"])
def test_lose_and_outage_from_callback_raise_instead_of_hanging(tenure_fake: FakeCoordinator, disturb: str) -> None:
    errors: list[Exception] = []

    def again() -> None:
        try:
            if disturb == "lose":
                tenure_fake.lose("other")
            else:
                with tenure_fake.outage():
                    """Never reached, because entering the block raises."""
        except tenure.UsageError as error:
            errors.append(error)

    lease = tenure_fake.acquire("job")
    assert lease is not None
    lease.lost.on_set(again)
    losing = threading.Thread(target=tenure_fake.lose, args=("job",), daemon=True)
    losing.start()
    losing.join(10)
    assert not losing.is_alive()
    assert "I/O thread" in str(errors[0])


def test_nested_outage_lasts_until_outermost_block_exits() -> None:
    with FakeCoordinator(real_time=True, timeout=timedelta(seconds=0.1)) as coordinator:
        with coordinator.outage():
            with coordinator.outage():
                """Leaving the inner block must not end the outer outage."""
            with pytest.raises(tenure.Unavailable):
                coordinator.acquire("job")
        lease = coordinator.acquire("job", timeout=10)
        assert lease is not None
        lease.release()


def test_close_works_during_outage_and_disables_lose_and_outage() -> None:
    coordinator = FakeCoordinator()
    with coordinator.outage():
        coordinator.close(limit=0)
    with pytest.raises(tenure.UsageError, match="closed"):
        coordinator.lose("job")
    with pytest.raises(tenure.UsageError, match="closed"), coordinator.outage():
        """Never reached, because entering the block raises."""


def test_cancelled_timers_do_not_accumulate_with_frozen_clock(tenure_fake: FakeCoordinator) -> None:
    for _ in range(10 * PURGE_MIN_TIMERS):
        lease = tenure_fake.acquire("job", auto_extend=True)
        assert lease is not None
        lease.release()
    env = tenure_fake._io.env
    assert isinstance(env, ManualEnv)
    assert len(env._timers) <= 3 * PURGE_MIN_TIMERS
    held = tenure_fake.acquire("job", lease_time=5)
    assert held is not None
    tenure_fake.clock.advance(6)
    assert held.lost.is_set()


def test_reentrant_advance_from_signal_handler_is_rejected(tenure_fake: FakeCoordinator) -> None:
    errors: list[Exception] = []

    def handler(number: int, frame: object) -> None:
        try:
            tenure_fake.clock.advance(1)
        except tenure.UsageError as error:
            errors.append(error)

    def handled() -> bool:
        # A signal that arrives just before the main thread blocks does not wake it, so repeat it until it is handled.
        if errors:
            return True
        os.kill(os.getpid(), signal.SIGUSR1)
        return False

    lease = tenure_fake.acquire("job", lease_time=5)
    assert lease is not None
    # Keep ``advance`` in progress until the signal handler has run.
    lease.lost.on_set(lambda: eventually(handled))
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        tenure_fake.clock.advance(6)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert "already" in str(errors[0])


@pytest.mark.parametrize(
    "given",
    [
        {"clock": 5},
        {"clock": ManualClock},
        {"real_time": "no"},
        {"real_time": True, "clock": ManualClock()},
        {"timeout": -1},
    ],
)
def test_fake_coordinator_rejects_invalid_arguments(given: dict[str, Any]) -> None:
    with pytest.raises(tenure.UsageError, match=next(iter(given))):
        FakeCoordinator(**given)


@pytest.mark.parametrize(
    "given", [{"size": 0}, {"size": "3"}, {"size": True}, {"options": "--single"}, {"directory": "/no/such/place"}]
)
def test_node_group_rejects_invalid_arguments(tmp_path: Path, given: dict[str, Any]) -> None:
    with pytest.raises(tenure.UsageError, match=next(iter(given))):
        NodeGroup(**{"directory": str(tmp_path), **given})


def test_helpers_reject_stopped_node_unknown_address_and_nan_timeout(tmp_path: Path) -> None:
    group = NodeGroup(tmp_path, size=1)
    with pytest.raises(AssertionError, match="is not running"):
        group.nodes[0].pause()
    with pytest.raises(tenure.UsageError, match="no node of this group"):
        group.node("127.0.0.1:1")
    with pytest.raises(AssertionError, match="never true"):
        eventually(lambda: False, float("nan"), "never true")


@pytest.mark.shows("H5")
def test_node_group_ignores_tenure_environment_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_LISTEN", "127.0.0.1:1")
    monkeypatch.setenv("TENURE_SECRET_FILE", "/no/such/file")
    with NodeGroup(tmp_path, size=1) as group:
        # Unlike the group, a client does read these variables.
        monkeypatch.delenv("TENURE_LISTEN")
        monkeypatch.delenv("TENURE_SECRET_FILE")
        with tenure.connect(group.endpoints) as coordinator:
            assert coordinator.status().has_quorum


def test_record_watch_and_job_commands_work_with_frozen_clock(
    tenure_fake: FakeCoordinator,
) -> None:
    lease = tenure_fake.acquire("job", lease_time=60, auto_extend=True)
    assert lease is not None
    tenure_fake.clock.advance(600)
    lease.check()
    tenure_fake.records.put("config/a", b"1", lease=lease)
    assert [key for key, _ in tenure_fake.records.list("config/")] == ["config/a"]
    with tenure_fake.records.watch("config/") as watch:
        assert next(watch)[0] == "config/a"
        tenure_fake.records.delete("config/a", lease=lease)
        assert next(watch) == ("config/a", None)
    assert tenure_fake.lose("job") == 1
    assert lease.lost.is_set()
    assert tenure.job(tenure_fake, "report")(print).submit("a")
    tenure_fake.jobs.pause("report")
    assert tenure_fake.jobs.state("report").paused


def test_eventually_checks_once_more_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(monotonic=Mock(return_value=0.0))
    monkeypatch.setattr("tenure.testing._eventually.time", clock)

    def pause_after_looking() -> bool:
        is_later = bool(clock.monotonic())
        clock.monotonic.return_value = 60.0
        return is_later

    eventually(pause_after_looking, within_s=5)
