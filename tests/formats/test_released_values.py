"""Runs with each kind of value pass between this release and the released commit, whose own code runs here."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.jobs.attempt import step_table
from tests.formats import program_values
from tests.formats.program_values import RESULTS, Plan, eraser_of, job_of
from tests.support import eventually
from tests.support.project_files import ROOT

pytestmark = [pytest.mark.full, pytest.mark.shows("V22")]
Start = Callable[[str, str], "subprocess.Popen[bytes]"]


@pytest.fixture(scope="module")
def start_released(released_source: Path) -> Start:
    environ = {**os.environ, "PYTHONPATH": str(released_source)}

    def start(url: str, function: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", program_values.__name__, url, function]
        return subprocess.Popen(command, cwd=ROOT, env=environ, stdin=subprocess.PIPE)

    return start


@pytest.mark.shows("V23")
def test_open_runs_of_the_release_finish(start_released: Start, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/jobs.db"
    with start_released(url, "leave_open") as released:
        assert released.wait() == 0
    seen: dict[str, Any] = {}
    with tenure.connect(url) as coordinator:
        job = job_of(coordinator, seen)
        assert not job.submit("tuple", (1, 2), {"17": 30})
        assert {job.run(id).state for id in RESULTS} == {"done"}
    assert [args for args, _ in seen.values()] == [([1, 2], {"17": 30})] * len(RESULTS)
    assert (seen["tuple"][1], seen["keys"][1]) == ([1, 2], {"17": 30})
    assert seen["enum"][1] is Plan.PRO


def test_released_worker_leaves_only_runs_with_tuples_alone(start_released: Start, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/jobs.db"
    seen: dict[str, Any] = {}
    with tenure.connect(url) as coordinator:

        def with_tuples() -> list[object]:
            return [coordinator.records.get(f"job/run/job/{id}") for id in ("argument", "tuple", "resolved")]

        in_doubt = tenure.job(coordinator, "job", max_attempts=1)(lambda run: run.step("call", lambda key: 1 / 0))
        assert in_doubt.run("resolved").state == "in_doubt"
        coordinator.jobs.resolve("job", "resolved", done=True, result=(3, 4))
        failing = job_of(coordinator, {}, fails=True)
        failing.submit("argument", (1, 2))
        assert [failing.run(id).state for id in ("tuple", "keys", "dataclass")] == ["waiting"] * 3
        failing.submit("plain", [1, 2], Plan.PRO)
        before = with_tuples()
        with start_released(url, "work"):
            others = ("keys", "dataclass", "plain")
            eventually(lambda: {coordinator.jobs.run("job", id).state for id in others} == {"done"}, 120)
        assert with_tuples() == before
        with job_of(coordinator, seen):
            eventually(lambda: len(seen) == 3, 120)
    assert seen == {"argument": (((1, 2),), None), "tuple": ((), (1, 2)), "resolved": ((), (3, 4))}


@pytest.mark.shows("V38")
def test_release_reads_a_finished_run_with_any_return_value(start_released: Start, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/jobs.db"
    with tenure.connect(url) as coordinator:
        job = tenure.job(coordinator, "job")(lambda run: RESULTS[run.id])
        assert [id for id in RESULTS if job.run(id).has_result] == ["tuple", "enum"]
        with start_released(url, "list_finished") as released:
            assert released.wait() == 0
        assert coordinator.jobs.run("job", "tuple").result == (1, 2)
        assert not coordinator.jobs.run("job", "old").has_result


def test_each_release_lists_the_failures_of_the_other(start_released: Start, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/jobs.db"
    with start_released(url, "finish_with_and_without_failures") as released:
        assert released.wait() == 0
    with tenure.connect(url) as coordinator:
        program_values.finish_with_and_without_failures(coordinator, "new")
        assert {each.id for each in coordinator.jobs.failures("flaky")} == {"old-recovered", "new-recovered"}
        with start_released(url, "list_and_delete") as released:
            assert released.wait() == 0
        assert not coordinator.jobs.find("flaky").runs


def test_each_release_reads_the_row_of_a_committed_step(
    start_released: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_after_commit(*args: object) -> None:
        raise OSError

    url = f"sqlite:///{tmp_path}/jobs.db"
    results: list[object] = []
    with tenure.connect(url) as coordinator:
        erase = eraser_of(coordinator, results)
        with monkeypatch.context() as patch:
            patch.setattr(step_table, "submit_stored", fail_after_commit)
            assert [erase.run(id, str(tmp_path / "shop.db")).state for id in ("old", "new")] == ["waiting"] * 2
        with start_released(url, "finish_erasing") as released:
            assert released.wait() == 0
        assert erase.run("new", "ignored").state == "done"
    assert results == [(1, {"users": 1})]
