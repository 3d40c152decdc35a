"""One command for many runs."""

from __future__ import annotations

import pytest

import tenure
from tenure.core.runtime.steps import without_loop
from tenure.jobs.bulk import UNANSWERED_MAX, for_runs
from tenure.jobs.storage import JobStorage
from tenure.testing import FakeCoordinator

pytestmark = pytest.mark.fast

IDS = [str(number) for number in range(3 * UNANSWERED_MAX)]


@pytest.mark.parametrize(("error", "asked"), [(tenure.UsageError, len(IDS)), (tenure.Unavailable, UNANSWERED_MAX)])
def test_only_an_outage_stops_the_command(tenure_fake: FakeCoordinator, error: type[Exception], asked: int) -> None:
    counts: list[int] = []

    async def command(id: str) -> None:
        raise error("no")

    errors = without_loop(for_runs(JobStorage(tenure_fake), IDS, command, counts.append))
    assert (list(errors), counts[-1]) == (IDS, asked)
