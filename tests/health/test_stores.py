"""Each problem of a store is provoked on a real Redis server, and clears when its cause ends."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tenure
from tenure.core.limits import ELECTION_RECORDS, FIRST_PAGE, JOB_REGISTRATIONS, SCHEDULER_RECORDS
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.requests import Rule
from tests.cli.support_cli import run
from tests.health.support import WITHIN_S, await_problems
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.losses import decided_losses, declare_restore
from tests.support.real_time import despite_timeouts


def test_an_outage_is_followed_by_an_incident(tmp_path: Path) -> None:
    with Redis().running() as server:
        url = f"{server.url}?grace=2"
        run(tmp_path, f"init --connect {url}")
        with despite_timeouts(lambda: tenure.connect(url, timeout=1)) as coordinator:
            coordinator.records.put("key", b"value", timeout=30)
            await_problems(coordinator)
            server.stop()
            await_problems(coordinator, ("redis", "unreachable"))
            assert "redis: unreachable" in run(tmp_path, f"health --connect {url} --timeout 0.2", 1)
            server.start()
            await_problems(coordinator, ("redis", "incident"))
            assert "redis: incident" in run(tmp_path, f"health --connect {url}", 1)
            run(tmp_path, f"incident --restored-to 2020-01-01T00:00:00Z --yes --connect {url}")
            await_problems(coordinator)


@pytest.fixture
def await_scan(monkeypatch: pytest.MonkeyPatch) -> Callable[[tenure.Coordinator], None]:
    """Return a function that keeps a coordinator busy until it has scanned for records again."""
    began: list[float] = []
    scan = Grace.scan_for_records

    def noted(grace: Grace) -> Rule[None]:
        now = time.monotonic()
        yield from scan(grace)
        began.append(now)

    def wait(coordinator: tenure.Coordinator) -> None:
        now = time.monotonic()
        eventually(lambda: coordinator.state("consumer") and any(each > now for each in began), WITHIN_S)

    monkeypatch.setattr("tenure.stores.monitor.REFRESH_S", 0.1)
    monkeypatch.setattr(Grace, "scan_for_records", noted)
    return wait


@pytest.mark.shows("P16")
@pytest.mark.parametrize("is_idle", [False, True])
def test_lost_record_of_a_process_that_has_exited_is_reported(
    is_idle: bool, await_scan: Callable[[tenure.Coordinator], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    with Redis().running() as server, tenure.connect(url := f"{server.url}?grace=1", timeout=30) as survivor:
        assert survivor.acquire("consumer", wait_time=WITHIN_S)
        await_scan(survivor)
        with tenure.connect(url, timeout=30) as script:
            script.records.put("cursor", b"42")
        if is_idle:
            monkeypatch.setattr("tenure.stores.rules.grace.SCAN_VALID_S", 0.0)
        else:
            await_scan(survivor)
        server.stop()
        server.start()
        assert decided_losses(survivor)
        await_problems(survivor, ("redis", "incident"))


@pytest.mark.shows("P16")
@pytest.mark.parametrize("persistent", ["yes", "no"])
def test_a_restart_needs_no_answer_without_records(
    persistent: str, await_scan: Callable[[tenure.Coordinator], None]
) -> None:
    with Redis(f"appendonly {persistent}", "appendfsync always").running() as server:
        url = f"{server.url}?grace=1"
        with tenure.connect(url, timeout=30) as coordinator, tenure.LeaderLatch(coordinator, "consumer") as latch:
            eventually(lambda: latch.is_leader and list(coordinator.records.list(ELECTION_RECORDS)), WITHIN_S)
            declare_restore(coordinator.jobs)
            await_scan(coordinator)
            server.stop()
            server.start()
            assert decided_losses(coordinator)
            await_problems(coordinator)
            with tenure.connect(url, timeout=30) as newcomer:
                await_problems(newcomer)
                newcomer.records.put("checkpoint", b"")
            await_problems(coordinator, ("redis", "incident"))


def test_a_grace_period_is_a_countdown_and_a_full_store_is_a_problem(tmp_path: Path) -> None:
    with Redis("maxmemory 16mb").running() as server, tenure.connect(url := f"{server.url}?grace=600") as coordinator:
        shown = json.loads(run(tmp_path, f"health --connect {url} --json"))
        assert (shown["problems"], 0 < shown["grants_in"] <= 600) == ([], True)
        assert run(tmp_path, f"health --connect {url}").startswith("no problems; the backend is in its grace period")
        for number in range(1000):
            if coordinator.problems():
                break
            server.execute("SET", number, "x" * 200_000)
        await_problems(coordinator, ("redis", "storage_nearly_full"))
        server.execute("DEL", *range(number))
        await_problems(coordinator)


@contextlib.contextmanager
def ticking(coordinator: tenure.Coordinator, kind: str, tick: Callable[[], object]) -> Iterator[None]:
    """Call ``tick`` several times a second."""
    if kind == "scheduled":
        with tenure.scheduled(coordinator, "tick", every=0.2)(lambda due: tick()):
            yield
        return
    pytest.importorskip("apscheduler")
    from tenure.integrations.apscheduler import BackgroundScheduler

    scheduler = BackgroundScheduler(coordinator=coordinator)
    scheduler.add_job(tick, "interval", seconds=0.2, id="tick", misfire_grace_time=60)
    scheduler.start()
    try:
        yield
    finally:
        scheduler.shutdown()


@pytest.mark.shows("Q9")
@pytest.mark.parametrize("kind", ["scheduled", "apscheduler"])
def test_schedules_need_no_answer_unless_a_pause_was_lost(
    kind: str, await_scan: Callable[[tenure.Coordinator], None], caplog: pytest.LogCaptureFixture
) -> None:
    def restart_empty() -> None:
        for _ in range(3):
            await_scan(coordinator)
        before = decided_losses(coordinator)
        server.stop()
        server.start()
        eventually(lambda: decided_losses(coordinator) not in (before, ()), WITHIN_S)
        ticks.clear()
        eventually(
            lambda: ticks and list(coordinator.records.list(JOB_REGISTRATIONS)), WITHIN_S, "the schedule continues"
        )

    ticks: list[None] = []
    with (
        Redis().running() as server,
        tenure.connect(f"{server.url}?grace=1", timeout=30) as coordinator,
        ticking(coordinator, kind, lambda: ticks.append(None)),
    ):
        eventually(lambda: ticks and list(coordinator.records.list(JOB_REGISTRATIONS)), WITHIN_S)
        for number in range(FIRST_PAGE):
            coordinator.records.put(f"{SCHEDULER_RECORDS}other/{number}", b"")
        coordinator.jobs.pause("tick")
        coordinator.jobs.resume("tick")
        restart_empty()
        await_problems(coordinator)
        coordinator.jobs.pause("tick")
        await_problems(coordinator)
        restart_empty()
        (problem,) = await_problems(coordinator, ("redis", "incident"))
    assert "pauses or your own records may be missing" in problem.message
    assert "is held" not in problem.message + caplog.text
