"""The exact bytes of the Celery beat and APScheduler records, which different releases must be able to share."""

from __future__ import annotations

from datetime import datetime, timezone

import pytest

import tenure

pytestmark = pytest.mark.shows("J3")

NOON = datetime(2027, 1, 1, 12, tzinfo=timezone.utc)


def test_record_of_a_beat_entry() -> None:
    celery = pytest.importorskip("celery")
    from tenure.integrations.celery import Scheduler

    scheduler = Scheduler(celery.Celery(set_as_current=False), lazy=True)
    entry = scheduler.Entry(
        "report", "tasks.report", last_run_at=NOON, total_run_count=3, schedule=60, app=scheduler.app
    )
    assert scheduler._key(entry) == "tenure.scheduler/celery-beat/845e91831319e89c4d656bdb80c278ac"
    assert scheduler._encode(entry) == b"2027-01-01T12:00:00+00:00 3 None True"


def test_record_of_an_apscheduler_job(tenure_local: tenure.Coordinator) -> None:
    scheduler = pytest.importorskip("apscheduler.schedulers.background").BackgroundScheduler(timezone="UTC")
    from tenure.integrations._run_claims import RunClaims

    defaults = {"coalesce": True, "max_instances": 1, "misfire_grace_time": 1}
    job = scheduler.add_job(print, "interval", hours=1, id="report", next_run_time=NOON, **defaults)
    with tenure_local.acquire("jobs") or pytest.fail("not granted") as lease:
        for added in (None, 0.0):
            RunClaims(tenure_local.records, "jobs").claim(job, "default", NOON.replace(second=1), lease, added)
    assert {key: record.value for key, record in tenure_local.records.list()} == {
        "tenure.scheduler/jobs/6c5fff8de99575e8f52c221233c4e061": b"1798804800.0 1798804801.0",
        "tenure.scheduler/jobs/stored/6c5fff8de99575e8f52c221233c4e061": b"1798804800.0 1798804801.0",
    }
