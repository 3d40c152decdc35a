"""Tests of how ``coordinator.problems()`` combines its areas."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

import tenure
from tenure.testing import FakeCoordinator

pytestmark = pytest.mark.quick


def test_the_problems_of_jobs_are_included(tenure_fake: FakeCoordinator) -> None:
    assert tenure_fake.problems() == []
    tenure.job(tenure_fake, "mail")(lambda run: None).submit("a")
    tenure_fake.clock.advance(1)
    (found,) = tenure_fake.problems()
    assert (found.id, found.area, found.subject, found.kind) == ("mail:no_worker", "job", "mail", "no_worker")
    assert asyncio.run(tenure_fake.aio.problems()) == tenure_fake.jobs.problems() == [found]


def test_an_application_without_jobs_does_not_load_them() -> None:
    program = "import sys, tenure; print(tenure.local().problems(), 'tenure.jobs' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[] False\n"
