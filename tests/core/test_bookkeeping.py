"""Only records that somebody would miss count as the application's data."""

from __future__ import annotations

import pytest

import tenure
from tenure.core.bookkeeping import is_application_data
from tenure.testing import FakeCoordinator, JobDriver

pytestmark = pytest.mark.shows("Q9")


def data_in(coordinator: tenure.Coordinator) -> list[str]:
    return [key for key, record in coordinator.records.list() if is_application_data(key, record.value)]


def test_a_schedule_has_data_only_while_it_is_paused(tenure_fake: FakeCoordinator) -> None:
    with JobDriver(tenure.scheduled(tenure_fake, "report", every=60)(lambda due: None)) as driver:
        driver.advance(3600)
        assert data_in(tenure_fake) == []
        tenure_fake.jobs.pause("report")
        assert data_in(tenure_fake) == ["job/control/report"]
        tenure_fake.jobs.resume("report")
        assert data_in(tenure_fake) == []


def test_a_job_and_any_other_record_are_data(tenure_fake: FakeCoordinator) -> None:
    tenure.job(tenure_fake, "mail")(lambda run: None).submit("one")
    for key in ("cursor", "job/about/corrupt"):
        tenure_fake.records.put(key, b"[]")
    assert sorted(data_in(tenure_fake)) == ["cursor", "job/about/corrupt", "job/about/mail"]
