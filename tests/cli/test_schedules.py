"""``tenure schedules`` steers the schedule of another process."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.jobs import schedule as schedules
from tests.cli.support_cli import tenure as run
from tests.support import eventually
from tests.support_cluster import NodeGroup


def test_a_schedule_is_paused_run_and_resumed(tenure_group: NodeGroup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "NAP_S", 0.05)
    connect = ("--connect", tenure_group.endpoints)

    def command(verb: str, *options: str) -> Any:
        result = run(["schedules", verb, "cli-job", *connect, *options], tmp_path)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout) if options else result.stdout

    assert command("pause").startswith("cli-job is paused\n")
    assert command("run").startswith("cli-job is paused, and a run is requested\n")
    due: list[datetime] = []
    with tenure.connect(tenure_group.endpoints) as coordinator:
        elector = tenure.LeaderElector(coordinator, tenure.ElectionOptions(node_id="worker-1"))
        with tenure.leader_scheduled(elector, "cli-job", every=86_400)(due.append):
            eventually(lambda: due, 20)
    state = command("resume", "--json")
    (ran,) = state["runs"]
    assert (state["paused"], state["requested"], ran["outcome"], ran["node_id"]) == (False, False, "completed", "worker-1")
    assert datetime.fromisoformat(ran["due"]) == due[0]
    listed = run(["schedules", "list", *connect, "--prefix", "cli-"], tmp_path).stdout.splitlines()
    assert [line.split()[:2] for line in listed] == [["schedule", "paused"], ["cli-job", "no"]]
    head, row = command("show").splitlines()[2:]
    assert head.split() == ["for", "began", "took", "outcome", "process", "token"]
    assert "completed" in row
