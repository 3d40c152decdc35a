"""Each problem of a store is provoked on a real server, and clears when its cause ends."""

from __future__ import annotations

import contextlib
import json
import re
import sqlite3
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.limits import ELECTION_RECORDS, FIRST_PAGE, JOB_REGISTRATIONS, SCHEDULER_RECORDS
from tenure.jobs import Run
from tenure.stores.providers.sqlite import SqliteStore
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.requests import Rule
from tenure.stores.rules.sweep import SWEPT
from tenure.stores.store import Swap
from tests.cli.support_cli import run
from tests.health.support import WITHIN_S, await_problems
from tests.stores.support_etcd import Etcd
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.losses import decided_losses, declare_restore
from tests.support.real_time import despite_timeouts
from tests.support.required import needs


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


def check_unwritable(directory: Path, url: str, cause: str) -> None:
    printed = run(directory, f"health --connect {url} --timeout 4", 1)
    assert re.search(rf"unreachable, since .*\n.*cannot be written.*{cause}", printed)


@pytest.mark.shows("V16")
def test_redis_that_is_full_of_keys_that_it_may_not_evict(tmp_path: Path) -> None:
    with Redis("maxmemory 16mb", "maxmemory-policy volatile-lru").running() as server:
        url = f"{server.url}?grace=0"
        with tenure.connect(url, timeout=30) as coordinator:
            # A cache is meant to be full.
            for number in range(100):
                server.execute("SET", number, "x" * 200_000, "EX", 3600)
            assert coordinator.problems() == []
            server.execute("SETRANGE", "permanent", 20 << 20, "x")
            check_unwritable(tmp_path, url, "maxmemory")
            server.execute("DEL", "permanent")
            assert coordinator.problems() == []


@pytest.mark.shows("V16")
def test_redis_without_enough_replicas(tmp_path: Path) -> None:
    with Redis().running() as server:
        run(tmp_path, f"init --connect {server.url}")
        server.execute("CONFIG", "SET", "min-replicas-to-write", 1)
        check_unwritable(tmp_path, server.url, "replicas")


@pytest.mark.shows("V16")
def test_etcd_over_its_quota(tmp_path: Path) -> None:
    needs("etcd", "urllib3", "etcd")
    server = Etcd()
    server.command.append(f"--quota-backend-bytes={1 << 20}")
    with server.running():
        assert run(tmp_path, f"health --connect {server.url}") == "no problems\n"

        def fill() -> None:
            for _ in range(1000):
                server.execute("kv/put", {"key": "a2V5", "value": "A" * 400_000})

        with pytest.raises(OSError, match="space exceeded"):
            fill()
        check_unwritable(tmp_path, server.url, "space exceeded")


@pytest.mark.shows("V16")
def test_postgresql_that_is_read_only(tmp_path: Path) -> None:
    with DurablePostgres().running() as server:
        assert run(tmp_path, f"health --connect {server.url}") == "no problems\n"
        server.execute("ALTER DATABASE postgres SET default_transaction_read_only = on")
        printed = run(tmp_path, f"health --connect {server.url} --timeout 4", 1)
        assert re.search(r"unreachable, since .*\n.*read-only", printed)


@pytest.mark.shows("V16")
def test_sqlite_that_another_program_keeps_locked(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/tenure.db"
    run(tmp_path, f"init --connect {url}")
    with contextlib.closing(sqlite3.connect(tmp_path / "tenure.db")) as connection:
        connection.execute("BEGIN IMMEDIATE")
        check_unwritable(tmp_path, url, "(locked|timed out)")


@pytest.mark.shows("V16")
def test_failed_write_does_not_hide_other_problems(tmp_path: Path) -> None:
    with Redis("appendonly yes").running() as server, tenure.connect(f"{server.url}?grace=0", timeout=4) as coordinator:

        @tenure.job(coordinator, "broken")
        def broken(run: Run) -> None:
            raise tenure.NonRetryableError("no such customer")

        broken.submit("first")
        with broken:
            await_problems(coordinator, ("broken", "failed"))
        server.execute("CONFIG", "SET", "min-replicas-to-write", 1)
        assert {"unreachable", "failed"} <= {each.kind for each in coordinator.problems()}


@pytest.mark.shows("V16")
def test_check_sends_one_write_even_if_another_check_comes_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def swap_after_another_check(store: SqliteStore, requests: list[Any], timeout: float) -> list[Any]:
        for key in {each.key for each in requests if isinstance(each, Swap)} - {SWEPT}:
            written.append(key)
            run(tmp_path, f"health --connect {url}")
        return many(store, requests, timeout)

    written: list[str] = []
    many = SqliteStore.many
    with tenure.connect(url := f"sqlite:///{tmp_path}/tenure.db", timeout=60) as coordinator:
        monkeypatch.setattr(SqliteStore, "many", swap_after_another_check)
        assert coordinator.problems() == []
    assert len(written) == 1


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
