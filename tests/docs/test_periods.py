"""Runs the tutorial's shipping example, whose ids contain the day, over two days."""

from __future__ import annotations

import re
from pathlib import Path

from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader

TWO_DAYS = """
from datetime import timedelta
from unittest.mock import patch
from tenure.testing import JobDriver

with patch("tenure.serve"):
    from shipping import deliver, shipping
with patch("time.sleep"), JobDriver([shipping, deliver]) as driver:
    # Run the job a second time on each day, an hour after its scheduled time.
    for day in range(2):
        driver.advance(driver.coordinator.jobs.state("shipping").next_run - driver.now() + timedelta(hours=1))
        driver.coordinator.jobs.run_now("shipping")
        driver.advance(60)
"""


def test_each_customer_gets_one_parcel_a_day(tmp_path: Path) -> None:
    with Reader(tmp_path, TENURE_CONNECT="local") as reader:
        reader.save("shop.py", examples("docs/tutorial.md")["shop"])
        reader.save("shipping.py", examples("docs/tutorial.md")["shipping"])
        reader.save("drive.py", TWO_DAYS)
        customers = list(map(int, re.findall(r"customer (\d+) has a parcel", reader.run("python drive.py"))))
    assert sorted(customers[:20]) == sorted(customers[20:]) == list(range(1, 21))
