"""``tenure jobs`` shows and steers the work of other processes."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import datetime
from typing import Any

import pytest

import tenure
from tenure.cli import main
from tenure.jobs import schedule as schedules
from tests.jobs.support_jobs import QUICK, pages
from tests.support import eventually
from tests.support_cluster import NodeGroup

Command = Callable[..., Any]


@pytest.fixture
def jobs(tenure_group: NodeGroup, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Command:
    """Runs the command in this process, and returns what it has printed."""
    monkeypatch.setattr(main, "configure_logging", lambda *args: None)

    def command(line: str, status: int = 0) -> Any:
        capfd.readouterr()
        assert main.run(["jobs", *line.split(), "--connect", tenure_group.endpoints], prog="tenure") == status
        printed = capfd.readouterr()
        return json.loads(printed.out) if "--json" in line else printed.out + printed.err

    return command


def test_schedule_is_paused_run_and_resumed(
    tenure_coordinator: tenure.Coordinator, jobs: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedules, "NAP_S", 0.05)
    due: list[datetime] = []
    elector = tenure.LeaderElector(tenure_coordinator, tenure.ElectionOptions(node_id="worker-1"))
    with tenure.leader_scheduled(elector, "cli-report", every=86_400)(due.append):
        assert jobs("pause cli-report").startswith("cli-report is paused\ntimes: every 86400 s; next run: -\n")
        jobs("run cli-report")
        eventually(lambda: due, 20)
    state = jobs("resume cli-report --json")
    (ran,) = state["runs"]
    assert (state["paused"], state["requested"], ran["outcome"], ran["node_id"]) == (
        False,
        False,
        "completed",
        "worker-1",
    )
    assert datetime.fromisoformat(ran["due"]) == due[0]
    assert "completed  worker-1" in jobs("show cli-report")
    assert "no job is registered as 'cli-typo'" in jobs("pause cli-typo", 2)


def test_person_finds_and_answers_what_a_job_has_left(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    results: list[object] = []
    job = tenure.job(tenure_coordinator, "cli-bill", each=pages([1, 2, 3]), options=tenure.JobOptions(tries=1))(
        lambda run, item: run.step("mail", lambda key: 1 / 0)
    )
    job.run("night")
    assert "3 in_doubt" in jobs("list", 1)
    assert [run["id"] for run in jobs("list cli-bill --state in_doubt --json", 1)["runs"]] == [
        "night:1",
        "night:2",
        "night:3",
    ]
    assert f"end the process {tenure_coordinator.node_id}" in jobs("show cli-bill night:1")
    assert "either --done or --not-done" in jobs("resolve cli-bill night:1", 2)
    assert "'night' is not in doubt" in jobs("resolve cli-bill night:1 night --done", 2)
    jobs('resolve cli-bill night:1 --done --result "sent"')
    assert tenure_coordinator.node_id in jobs("resolve cli-bill night:2 --not-done")
    assert jobs("cancel cli-bill night:3 --json")["state"] == "cancelled"
    with tenure.job(tenure_coordinator, "cli-bill", options=QUICK)(
        lambda run, item: results.append(run.step("mail", lambda key: "again"))
    ):
        eventually(lambda: not list(tenure_coordinator.jobs.runs("cli-bill")), 20)
    assert sorted(map(str, results)) == ["again", "sent"]
    jobs("list cli-bill")


def test_run_that_a_rollback_has_left_needs_a_person(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    tenure.job(tenure_coordinator, "cli-rollback", version=2)(print).submit("a")
    old = tenure.job(tenure_coordinator, "cli-rollback")(print)
    old.run("a")
    jobs("list cli-rollback", 1)
    assert jobs("retry cli-rollback a --version 1 --json") == {"retried": ["a"]}
    jobs("list cli-rollback")
    assert jobs("pause cli-rollback --below 2").startswith("cli-rollback is paused below version 2\n")


def test_all_failed_runs_are_retried_at_once(tenure_coordinator: tenure.Coordinator, jobs: Command) -> None:
    job = tenure.job(tenure_coordinator, "cli-failed", each=pages([1, 2]), options=tenure.JobOptions(tries=1))(
        lambda run, item: 1 / 0
    )
    job.run("night")
    assert "either their ids or --failed" in jobs("retry cli-failed", 2)
    assert jobs("retry cli-failed --failed") == "night:1 goes on\nnight:2 goes on\n"
    assert [run.state for run in tenure_coordinator.jobs.runs("cli-failed")] == ["ready", "ready"]
