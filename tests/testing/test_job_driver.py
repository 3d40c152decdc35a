"""``JobDriver``: a job's times and crashes in a unit test."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest

import tenure
from tenure.jobs import AsyncRun, Run
from tenure.testing import Crash, JobDriver, every_crash

pytestmark = pytest.mark.fast


def test_clock_passes_each_time_of_a_job_without_its_own_coordinator(tenure_local: tenure.Coordinator) -> None:
    times: list[datetime] = []
    job = tenure.job(tenure_local, "job", cron="0 2 * * *", timezone="Asia/Seoul")(lambda run: times.append(run.due))
    with JobDriver(job) as driver:
        driver.advance(timedelta(days=3))
    assert [(due.hour, due - times[0]) for due in times] == [(2, timedelta(days=days)) for days in range(3)]
    assert not list(tenure_local.records.list())


def test_every_crash_visits_each_place_and_finds_an_effect_outside_a_step(tenure_local: tenure.Coordinator) -> None:
    mails: list[str] = []
    counts = {}

    @tenure.job(tenure_local, "job")
    def job(run: Run) -> None:
        run.step("charge", str, key_ttl=60)
        mails.append(run.id)

    for crash in every_crash():
        mails.clear()
        with JobDriver(job, crash) as driver:
            assert driver.run("a").state == "done"
        counts[crash.happened] = len(mails)
    assert counts == {"before charge": 1, "after charge": 1, "end": 2, None: 1}


def test_asyncio_job_is_driven_from_a_plain_test(tenure_local: tenure.Coordinator) -> None:
    async def send(key: str) -> None:
        pass

    @tenure.aio.job(tenure_local, "job", every=60)
    async def job(run: AsyncRun) -> None:
        await run.step("mail", send)

    with JobDriver(job, Crash("after", "mail", skip=1)) as driver:
        driver.advance(180)
        assert [run.state for run in driver.coordinator.jobs.runs()] == ["in_doubt"]
        assert len(list(driver.coordinator.jobs.runs(state="done"))) == 2
