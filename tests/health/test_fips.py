"""Failing work is retried and reported where Python refuses most hashes, as it does in FIPS mode."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.docs.markdown import examples

# This runs before tenure is imported, because a module may import a hash function by name.
REFUSE_HASHES = """
import hashlib

def refuse(*args, **options):
    raise ValueError("unsupported hash type")

hashlib.blake2b = hashlib.blake2s = hashlib.md5 = refuse
"""
FAILING_WORK = """
import tenure
from tenure.testing import eventually

runs = []

def fail(*args):
    raise OSError("the password is wrong")

def report(due):
    runs.append(due)
    fail()

with (
    tenure.local() as coordinator,
    tenure.leader(coordinator, "poll", pause=1)(lambda: fail()),
    tenure.Supervisor(coordinator, lambda: ["acme"], fail, name="totals"),
    tenure.scheduled(coordinator, "report", every=0.2)(report),
):
    expected = {"election/poll:failing", "election/totals:failing", "report:failed"}
    eventually(lambda: {each.id for each in coordinator.problems()} == expected and len(runs) > 2, 50)
"""


def run(program: str, directory: Path) -> str:
    command = [sys.executable, "-c", REFUSE_HASHES + program]
    result = subprocess.run(
        command, cwd=directory, env=environ({}), capture_output=True, text=True, timeout=90, check=False
    )
    assert result.returncode == 0, result.stderr
    assert "unsupported hash type" not in result.stderr
    return result.stdout


@pytest.mark.timeout(120)
@pytest.mark.shows("S3")
def test_health_names_failing_work_and_a_schedule_goes_on(tmp_path: Path) -> None:
    run(FAILING_WORK, tmp_path)


@pytest.mark.parametrize(
    ("page", "name", "printed"),
    [("docs/electors.md", "ranked", "rebuilt by big-machine"), ("docs/monitoring.md", "job-metrics", "mail to ada")],
)
@pytest.mark.shows("S3")
def test_printed_program_works(tmp_path: Path, page: str, name: str, printed: str) -> None:
    assert printed in run(examples(page)[name], tmp_path)
