"""A schedule never runs twice for the same time while its processes are killed and an operator pauses and
triggers it.
"""

from __future__ import annotations

import subprocess
import sys
from datetime import datetime
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.nodes import NodeGroup


@pytest.mark.shows("E15")
def test_no_duplicate_run_with_kills_pauses_and_manual_runs(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    command = [sys.executable, "-m", "tests.jobs.program_schedule", tenure_group.endpoints, str(tmp_path)]
    running: list[subprocess.Popen[bytes]] = []

    def start() -> None:
        running.append(subprocess.Popen(command, stdin=subprocess.PIPE, env=environ()))

    def count() -> int:
        return len(list(tmp_path.iterdir()))

    def is_idle() -> bool:
        """Return whether every run that has started has finished or lost its process."""
        return all(run.outcome != "running" for run in schedules.state("job").runs)

    with tenure.connect(tenure_group.endpoints) as coordinator:
        schedules = coordinator.jobs
        try:
            for _ in range(3):
                start()
            for turn in range(6):
                before = count()
                eventually(lambda at=before: count() > at + 1, 30, "the schedule runs")  # type: ignore[misc]
                schedules.pause("job")
                eventually(is_idle, 20)
                # The newest run has no token if it was created, but not started, before the pause.
                paused = max(run.token for run in schedules.state("job").runs)
                schedules.run_now("job")
                running[0].kill()
                running.pop(0).communicate()
                start()
                # Another process handles the request, unless the killed one had just started it.
                eventually(lambda: not schedules.state("job").requested, 30, "the requested run has started")
                eventually(is_idle, 20)
                runs = schedules.state("job").runs
                assert len([run for run in runs if run.token > paused]) <= 2, f"turn {turn}: {runs}"
                schedules.resume("job")
        finally:
            for process in running:
                process.kill()
                process.communicate()
    assert not (tmp_path / "twice").exists()
    assert len({datetime.fromisoformat(path.name) for path in tmp_path.iterdir()}) == count() > 12
