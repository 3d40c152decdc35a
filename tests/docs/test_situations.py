"""Run the programs in docs/examples with the commands from docs/tutorial.md, and check their output."""

from __future__ import annotations

import runpy
import subprocess
import sys
from datetime import datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.cli.support_cli import environ
from tests.docs.markdown import typed
from tests.support.project_files import ROOT

KILL = "killed a worker"
PRINTED = {
    "orders": [KILL, KILL, "40 charges for 40 orders", "40 mails for 40 orders"],
    "webhook_poller": [
        KILL,
        KILL,
        "30 webhooks received for 30 orders",
        "the webhook for order 30 failed after 4 attempts: NotDone: status 404",
    ],
    "tenant_aggregator": [KILL, KILL, "acme: 300", "globex: 50", "initech: 200"],
    "migration_gate": [KILL, "1 migration was applied", "the replicas see the prices [500, 500, 500]"],
    "cache_warmer": [KILL, "warm: africa america asia", KILL, "warm: africa america asia europe"],
    "welcome_mail": [
        KILL,
        "20 welcome mails for 20 users",
        "20 reminders are due in 3 days",
        KILL,
        "15 reminder mails for 15 users",
    ],
    "customer_schedules": [KILL, KILL, "acme: 14 reports for 14 times", "globex: 15 reports for 15 times"],
    "nightly_command": [
        KILL,
        "TimeoutError: the call took longer than the job's timeout of 2 s",
        "the backup was written",
        "no command is still running",
    ],
    "chat_notification": [
        KILL,
        "export: Run january has failed: NonRetryableError: the bucket does not exist",
        KILL,
        "the heartbeat continues",
    ],
}
PROGRAMS = [line.removeprefix("python ") for line in typed("docs/tutorial.md", "docs/examples/orders.py").splitlines()]


def test_page_lists_every_example() -> None:
    found = {path.stem for path in (ROOT / "docs" / "examples").glob("*.py")} - {"stage"}
    assert found == {Path(program).stem for program in PROGRAMS} == set(PRINTED)


@pytest.mark.parametrize("program", PROGRAMS)
def test_example_prints_expected_output(program: str) -> None:
    done = subprocess.run(
        [sys.executable, program], cwd=ROOT, env=environ(), capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout.splitlines()) == (0, PRINTED[Path(program).stem]), done.stderr


@pytest.mark.shows("P8")
def test_schedule_saved_in_the_repeated_hour_is_not_due_in_the_past(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "stage", Mock())
    next_time = runpy.run_path(str(ROOT / "docs/examples/customer_schedules.py"))["next_time"]
    saved, due = (datetime.fromisoformat(f"2027-{time}+01:00").timestamp() for time in ("10-31 02:10", "11-01 02:30"))
    assert next_time("30 2 * * *", "Europe/Berlin", saved) == due
