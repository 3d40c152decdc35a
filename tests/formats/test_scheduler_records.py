"""The exact bytes of the Celery beat and APScheduler records, which different releases must be able to share."""

from __future__ import annotations

from datetime import datetime, timezone
from uuid import UUID

import pytest

import tenure
from tests.support import eventually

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


def test_record_of_a_one_off_job(tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    scheduler = pytest.importorskip("apscheduler.schedulers.background").BackgroundScheduler(timezone="UTC")
    from tenure.integrations._one_off_claims import OneOffClaims
    from tenure.integrations._run_claims import RunClaims

    monkeypatch.setattr("uuid.uuid4", lambda: UUID(int=7))
    job = scheduler.add_job(print, id="report", next_run_time=NOON, misfire_grace_time=1)
    claims = OneOffClaims(tenure_local.records, "jobs", RunClaims(tenure_local.records, "jobs"))
    added = NOON.timestamp() - 60
    claims.note_change("default", "report", added, NOON)
    claims.announce()
    eventually(lambda: list(tenure_local.records.list()), 60)
    ((_, record),) = tenure_local.records.list()
    assert record.value == b"0.0 0.0 1799409600.0 1798804740.0 -"
    claims.claim(job, "default", NOON.replace(second=1), None, added)
    ((key, record),) = tenure_local.records.list()
    assert key == "tenure.scheduler/jobs/once/6c5fff8de99575e8f52c221233c4e061"
    assert record.value == b"1798804800.0 1798804801.0 1799409602.0 1798804740.0 00000000000000000000000000000007"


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
