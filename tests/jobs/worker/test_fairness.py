"""Tests that queued runs, scheduled runs and other jobs get fair access to shared resources."""

from __future__ import annotations

from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.testing import FakeCoordinator
from tests.support import eventually

SHARED: dict[str, Any] = {"resources": ["rows"], "lease_time": 3600}


def test_always_due_schedule_does_not_starve_queued_runs(tenure_fake: FakeCoordinator) -> None:
    order: list[str] = []

    @tenure.job(tenure_fake, "job", every=1, lease_time=3600)
    def job(run: Run) -> None:
        if run.due is not None and not order:
            for id in "abcde":
                job.submit(id)
            tenure_fake.clock.advance(6)
        order.append("tick" if run.due else "queued")

    with job:
        eventually(lambda: tenure_fake.jobs.state("job").workers, 20)
        tenure_fake.clock.advance(1)
        eventually(lambda: len(order) >= 7, 20)
    assert order[:7] == ["tick", *["queued"] * 5, "tick"]


@pytest.mark.parametrize("command", ["pause", "cancel"])
@pytest.mark.parametrize("coordinator", ["local", "memory"], indirect=True)
def test_paused_or_cancelled_run_stops_waiting_for_resources(coordinator: tenure.Coordinator, command: str) -> None:
    busy = coordinator.acquire("b", lease_time=600)
    assert busy is not None
    with busy, tenure.job(coordinator, "job", resources=["a", "b"])(print) as job:
        job.submit("a")
        eventually(lambda: coordinator.state("b").waiters, 20)
        coordinator.jobs.pause("job") if command == "pause" else coordinator.jobs.cancel("job", "a")
        lease = coordinator.acquire("a", wait_time=30)
        assert lease is not None
        lease.release()
