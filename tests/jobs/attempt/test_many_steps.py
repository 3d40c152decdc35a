"""What a step costs in a run that has many."""

from __future__ import annotations

from unittest import mock

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.model.records import Step
from tenure.testing import FakeCoordinator, JobDriver

STEPS = 60


@pytest.mark.shows("V44")
def test_a_step_does_not_copy_or_encode_those_that_are_done(tenure_fake: FakeCoordinator) -> None:
    @tenure.job(tenure_fake, "import")
    def import_pages(run: Run) -> int:
        return sum(run.step(f"page-{number}", lambda key: 1) for number in range(STEPS))

    with (
        JobDriver(import_pages) as driver,
        mock.patch.object(Step, "__copy__", autospec=True, side_effect=Step.__copy__) as copies,
        mock.patch.object(Step, "members", autospec=True, side_effect=Step.members) as encodings,
    ):
        import_pages.submit("all")
        driver.advance(0)
    assert tenure_fake.jobs.run("import", "all").result == STEPS
    assert copies.call_count <= STEPS
    # Each is encoded with its intent, with its result, and in the finished run.
    assert encodings.call_count <= 3 * STEPS
