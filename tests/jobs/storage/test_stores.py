"""Tests jobs on servers that are full, reject logins or may lose writes."""

from __future__ import annotations

import contextlib
from datetime import datetime

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.storage.access import BackendAccess
from tests.jobs.support_jobs import QUICK
from tests.jobs.support_schedules import NEVER, PATIENCE_S, periodic, problem_ids
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import Redis
from tests.support import eventually


def fill(coordinator: tenure.Coordinator) -> list[str]:
    """Completely fill a Raft group's record storage, and return the keys that were written."""
    keys: list[str] = []
    for size in (1 << 16, 1 << 12, 1 << 8, 1 << 4, 0):
        with contextlib.suppress(tenure.Unavailable):
            while True:
                coordinator.records.put(key := f"f{len(keys)}", bytes(size))
                keys.append(key)
    return keys


@pytest.mark.shows("K14")
@pytest.mark.parametrize("when", ["before the intent", "after the call"])
def test_full_backend_delays_step_without_putting_it_in_doubt(when: str, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    with tenure.local() as coordinator:
        filled: list[str] = []

        def charge(key: str) -> str:
            calls.append(key)
            if when == "after the call":
                filled.extend(fill(coordinator))
            return "x" * 1000

        @tenure.job(coordinator, "job", **QUICK)
        def job(run: Run) -> None:
            if when == "before the intent" and not filled:
                filled.extend(fill(coordinator))
            assert run.step("charge", charge) == "x" * 1000

        async def make_room_during_the_wait(storage: BackendAccess, seconds: float) -> None:
            assert len(calls) == (when == "after the call")
            coordinator.records.delete(filled.pop(0))

        monkeypatch.setattr(BackendAccess, "sleep", make_room_during_the_wait)
        assert (job.run("a").state, len(calls), len(filled) > 0) == ("done", 1, True)


@pytest.mark.parametrize("refused_s", [0, 3])
def test_schedule_resumes_after_postgresql_has_refused_its_role(
    refused_s: float, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "tenure")
    ran: list[datetime] = []
    with DurablePostgres().running() as server:
        url = server.new_role(server.url)
        role = url.partition("//")[2].partition("@")[0]
        with (
            tenure.connect(url) as operator,
            tenure.connect(url, timeout=1, wait=False) as coordinator,
            periodic(coordinator, "schedule", ran.append, every=0.1, lease_time=1),
        ):
            eventually(lambda: ran, PATIENCE_S)
            caplog.clear()
            server.execute(f"ALTER ROLE {role} NOLOGIN")
            server.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'")
            until = coordinator.monotonic() + refused_s
            eventually(lambda: "job.retry" in caplog.text and coordinator.monotonic() > until, PATIENCE_S)
            count = len(ran)
            server.execute(f"ALTER ROLE {role} LOGIN")
            eventually(lambda: len(ran) > count + 2, PATIENCE_S)
            eventually(lambda: not problem_ids(operator), PATIENCE_S)
    assert ran == sorted(set(ran))


def test_worker_warns_at_the_start_if_the_store_may_lose_writes(caplog: pytest.LogCaptureFixture) -> None:
    with Redis().running() as server, contextlib.ExitStack() as stack:
        redis, local = (
            stack.enter_context(tenure.connect(f"{server.url}?grace=0")),
            stack.enter_context(tenure.local()),
        )
        for coordinator, job in (
            (local, tenure.job(local, "durable")(print)),
            (redis, tenure.scheduled(redis, "schedule", cron=NEVER)(print)),
            (redis, tenure.job(redis, "strict")(print)),
        ):
            stack.enter_context(job)
            eventually(lambda jobs=coordinator.jobs, name=job.name: name in jobs.names(), PATIENCE_S)  # type: ignore[misc]
        eventually(lambda: "job.may_lose_writes" in caplog.text, PATIENCE_S)
    (warning,) = [record.message for record in caplog.records if record.message.startswith("job.may_lose_writes")]
    assert warning.startswith("job.may_lose_writes name=strict store=redis")
    assert "at_least_once" in warning
