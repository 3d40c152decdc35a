"""Tests for the examples in docs/jobs/recipes.md."""

from __future__ import annotations

import math
import re
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

from tests.docs.markdown import examples
from tests.docs.support_shop import open_shop
from tests.support import eventually

PROGRAM = examples("docs/jobs/recipes.md")["addresses"]


def test_rejected_run_waits_for_retry_after(tmp_path: Path) -> None:
    with open_shop(tmp_path, PROGRAM, customers=1) as shop:
        jobs, began = shop.coordinator.jobs, datetime.now(timezone.utc)
        shop.stripe.rate_limit, shop.stripe.retry_after = 0, "3600"
        shop.start_worker()
        jobs.submit("addresses", "a", *shop.customers)
        eventually(lambda: jobs.run("addresses", "a").state == "waiting", 90, "the call is rejected")
        due = jobs.run("addresses", "a").due
        assert due is not None
        assert due > began + timedelta(minutes=59)

        shop.stripe.rate_limit = math.inf
        jobs.retry("addresses", "a")
        eventually(lambda: sorted(shop.stripe.emails) == shop.customers, 90, "the address is copied")


@pytest.mark.shows("O23")
@pytest.mark.parametrize("program", [PROGRAM, examples("docs/jobs/recipes.md")["jobs"]], ids=["addresses", "billing"])
def test_printed_jobs_stay_within_the_rate_limit_of_stripe(program: str) -> None:
    (rate,) = re.findall(r"at_most=(\d+), per=1\)", program)
    requests_per_run = len(re.findall(r"stripe\.\w+\.\w+\(", program))
    assert 0 < int(rate) * requests_per_run <= 25
