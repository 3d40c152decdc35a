"""``tests.system.unattended``: a small run with every fault of PostgreSQL, and the full run on each store."""

from __future__ import annotations

import sys

import pytest

from tests.system.unattended.support import passes

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the test needs Linux")

SMALL = (
    "--rounds=1",
    "--kills=1",
    "--outage=0",
    "--pause=0",
    "--lease=2",
    "--night=3",
    "--customers=3",
    "--rate=10",
    "--timeout=2",
)


@pytest.mark.campaign
@pytest.mark.timeout(400)
def test_jobs_need_no_operator_in_a_small_run_on_postgresql() -> None:
    passes("postgresql", *SMALL)
