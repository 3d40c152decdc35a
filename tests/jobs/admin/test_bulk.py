"""Tests for applying one operator command to many runs."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import tenure
from tenure.jobs.admin.bulk import CONSECUTIVE_OUTAGES_MAX, for_runs
from tenure.jobs.model.records import JobHistory
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator

IDS = [str(number) for number in range(3 * CONSECUTIVE_OUTAGES_MAX)]


@pytest.mark.parametrize(
    ("error", "asked"), [(tenure.UsageError, len(IDS)), (tenure.Unavailable, CONSECUTIVE_OUTAGES_MAX)]
)
def test_bulk_command_stops_early_only_on_outage(
    tenure_fake: FakeCoordinator, error: type[Exception], asked: int
) -> None:
    counts: list[int] = []

    async def command(id: str) -> None:
        raise error("no")

    errors = without_loop(for_runs(JobStorage(tenure_fake), IDS, command, counts.append))
    assert (list(errors), counts[-1]) == (IDS, asked)


def test_concurrent_cancellations_do_not_conflict_on_history(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, ids = tenure.job(tenure_local, "bulk-cancel")(lambda run: None), IDS[:20]
    for id in ids:
        job.submit(id)
    write, written = JobStorage.write, list[bool]()

    async def counted(*args: Any) -> bool:
        written.append(succeeded := await write(*args))
        return succeeded

    monkeypatch.setattr(JobStorage, "write", counted)
    aio = tenure_local.aio
    assert not asyncio.run(for_runs(JobStorage(aio), ids, lambda id: aio.jobs.cancel("bulk-cancel", id)))
    assert all(written)
    history = without_loop(JobStorage(tenure_local).read(JobHistory, "bulk-cancel"))
    assert history is not None
    assert {run.id for run in history.runs} == set(ids)
