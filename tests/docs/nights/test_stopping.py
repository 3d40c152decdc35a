"""Stops and cancels a night on a real PostgreSQL server, with the commands that the page prints."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import tenure
from tests.docs.markdown import examples, mail_helper
from tests.docs.nights.programs import PAGE
from tests.docs.support_terminals import Reader
from tests.stores.support_postgresql import DurablePostgres
from tests.support import eventually
from tests.support.project_files import read

SHOP = """
import os, smtplib, time
from unittest.mock import MagicMock

smtplib.SMTP = MagicMock()
MAIL_SERVER = ""

def customer_ids():
    return range(int(os.environ["CUSTOMERS"]))

def report_for(customer):
    with open("started", "a") as started:
        started.write(f"{time.time()}\\n")
    time.sleep(1)
"""


@pytest.mark.shows("Q20")
@pytest.mark.parametrize("customers", [500, pytest.param(20_000, marks=pytest.mark.campaign)])
def test_no_child_starts_once_the_night_is_stopped(
    tmp_path: Path, customers: int, record_property: Callable[[str, object], None]
) -> None:
    pause, cancel, resume = re.findall(r"^\$ (tenure jobs (?:pause|cancel|resume) .*)", read(PAGE), re.MULTILINE)
    with (
        DurablePostgres().running() as server,
        tenure.connect(server.url) as coordinator,
        Reader(tmp_path, TENURE_CONNECT=server.url, CUSTOMERS=str(customers)) as reader,
    ):
        jobs = coordinator.jobs
        for name, text in {"shop.py": SHOP, "reports.py": examples(PAGE)["reports"], **mail_helper()}.items():
            reader.save(name, text)
        reader.start("exec python reports.py")
        eventually(lambda: jobs.names() == ["report", "reports"], 60)
        jobs.run_now("reports")
        eventually(lambda: jobs.find("reports", state="done").runs and (tmp_path / "started").exists(), 300)
        reader.run(pause)
        paused_at = time.time()
        # The pause lets the running children finish. One that did so during the command would make it exit with 1.
        eventually(lambda: not jobs.find("report", state="running").runs, 60)
        night = jobs.find("reports", state="done").runs[0].id[:10]
        assert reader.start(f"{cancel.replace('2027-01-01', night)} --yes").process.wait() == 0
        record_property("seconds to cancel", time.time() - paused_at)
        reader.run(resume)
        eventually(lambda: not list(jobs.runs("report")), 60)
        started = [float(line) for line in (tmp_path / "started").read_text().split()]
        assert len(started) < customers
        # A run that a stalled worker had already begun may reach its call at any time, so allow one for each slot.
        late = [each for each in started if each > paused_at + 1]
        record_property("late starts", len(late))
        assert len(late) <= 16
        jobs.submit("report", "later", 0)
        eventually(lambda: jobs.run("report", "later").state == "done", 60)
