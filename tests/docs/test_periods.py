"""Runs the billing examples whose items contain the day over two days."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader

TWO_DAYS = """
from datetime import timedelta
from unittest.mock import patch
from tenure.testing import JobDriver

with patch("tenure.serve"):
    from billing import bill
with patch("time.sleep"), JobDriver(bill) as driver:
    # Run the job a second time on each day, an hour after its scheduled time.
    for day in range(2):
        driver.advance(driver.coordinator.jobs.state("billing").next_run - driver.now() + timedelta(hours=1))
        driver.coordinator.jobs.run_now("billing")
        driver.advance(60)
"""


@pytest.mark.parametrize(
    ("page", "name", "charged"),
    [
        ("docs/tutorial.md", "billing", r"customer (\d+) is charged"),
        ("docs/ko.md", "billing", r"고객 (\d+) 청구"),
    ],
    ids=["tutorial", "ko"],
)
def test_each_customer_is_charged_once_a_day(tmp_path: Path, page: str, name: str, charged: str) -> None:
    with Reader(tmp_path, TENURE_CONNECT="local") as reader:
        reader.save("shop.py", examples("docs/tutorial.md")["shop"])
        reader.save("billing.py", examples(page)[name])
        reader.save("drive.py", TWO_DAYS)
        assert list(map(int, re.findall(charged, reader.run("python drive.py")))) == list(range(1, 21)) * 2
