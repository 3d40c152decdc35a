"""Tests a worker that cannot renew its lease because a C call holds the GIL for longer than ``lease_time``."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.support import eventually

pytestmark = pytest.mark.shows("K40")

# Functions called through PyDLL hold the GIL. This one blocks until the test writes to the worker's standard input.
WORKER = """
import ctypes, logging, sys, tenure

logging.basicConfig(level=logging.WARNING, filename=sys.argv[2])
with tenure.connect(sys.argv[1]) as coordinator:

    @tenure.job(coordinator, "render", lease_time=3, max_attempts=1)
    def render(run):
        print("blocking", flush=True)
        ctypes.PyDLL(None).getchar()

    tenure.serve(render)
"""


@pytest.fixture(params=["raft", "sqlite"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/tenure.db"
    return str(request.getfixturevalue("tenure_group").endpoints)


def test_log_and_error_mention_gil_and_lease_time(url: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    command = [sys.executable, "-c", WORKER, url, str(log)]
    with (
        tenure.connect(url) as coordinator,
        subprocess.Popen(command, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as worker,
    ):
        assert worker.stdin is not None
        assert worker.stdout is not None
        try:
            successor = tenure.job(coordinator, "render", max_attempts=1)(print)
            successor.submit("a")
            assert worker.stdout.readline() == b"blocking\n"
            with successor:
                eventually(lambda: coordinator.jobs.run("render", "a").state == "done", 60)
            worker.stdin.write(b"\n")
            eventually(lambda: "job.interrupted" in log.read_text(), 30)
        finally:
            worker.kill()
        (line,) = [each for each in log.read_text().splitlines() if "job.interrupted" in each]
        for text in (line, coordinator.jobs.failures("render")[0].error):
            assert "GIL" in text, log.read_text()
            assert "increase lease_time" in text
