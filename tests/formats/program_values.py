"""Acts as a worker or a submitter of the released commit. Its arguments are a store's URL and a function's name."""

from __future__ import annotations

import enum
import math
import sqlite3
import sys
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import tenure
from tenure.jobs import sweep
from tenure.jobs.decorators import definition_of
from tenure.runtime.steps import without_loop


class Plan(str, enum.Enum):
    PRO = "pro"


@dataclass
class Payment:
    id: str


RESULTS = {"tuple": (1, 2), "keys": {17: 30}, "enum": Plan.PRO, "dataclass": Payment("a"), "object": object()}


def job_of(coordinator: tenure.Coordinator, seen: dict[str, Any], *, fails: bool = False) -> tenure.jobs.Job:
    @tenure.job(coordinator, "job", backoff=(0, 0))
    def job(run: tenure.jobs.Run, *args: object) -> None:
        result = run.step("call", lambda key: RESULTS.get(run.id))
        if fails:
            raise OSError
        seen[run.id] = (args, result)

    return job


def leave_open(coordinator: tenure.Coordinator) -> None:
    job = job_of(coordinator, {}, fails=True)
    for id in RESULTS:
        assert job.run(id, (1, 2), {17: 30}).state == "waiting"


def eraser_of(coordinator: tenure.Coordinator, results: list[object]) -> tenure.jobs.Job:
    @tenure.job(coordinator, "erase", backoff=(0, 0))
    def erase(run: tenure.jobs.Run, path: str) -> None:
        with closing(sqlite3.connect(path, check_same_thread=False)) as connection:
            results.append(run.step("delete", lambda key: (1, {"users": 1}), connection=connection))

    return erase


def finish_erasing(coordinator: tenure.Coordinator) -> None:
    results: list[object] = []
    assert eraser_of(coordinator, results).run("old", "ignored").state == "done"
    assert results == [[1, {"users": 1}]]


def list_finished(coordinator: tenure.Coordinator) -> None:
    assert {run.id: run.state for run in coordinator.jobs.find("job").runs} == dict.fromkeys(RESULTS, "done")
    assert not any(job_of(coordinator, {}).submit(id) for id in RESULTS)
    assert not coordinator.jobs.problems()
    assert job_of(coordinator, {}).run("old").state == "done"


def finish_with_and_without_failures(coordinator: tenure.Coordinator, prefix: str = "old") -> None:
    @tenure.job(coordinator, "flaky", backoff=(0, 0))
    def flaky(run: tenure.jobs.Run) -> None:
        if run.id.endswith("recovered") and run.attempt == 1:
            raise OSError

    states = [flaky.run(f"{prefix}-{id}").state for id in ("clean", "recovered", "recovered")]
    assert states == ["done", "waiting", "done"]


def list_and_delete(coordinator: tenure.Coordinator) -> None:
    assert len(coordinator.jobs.find("flaky").runs) == 4
    assert {each.id for each in coordinator.jobs.failures("flaky")} == {"old-recovered", "new-recovered"}
    definition = definition_of(tenure.job(coordinator, "flaky")(print))
    without_loop(sweep._Sweep(definition, definition.storage, before=math.inf).run())


def work(coordinator: tenure.Coordinator) -> None:
    """Execute runs until the standard input is closed."""
    with job_of(coordinator, {}):
        sys.stdin.read()


if __name__ == "__main__":
    with tenure.connect(sys.argv[1]) as opened:
        globals()[sys.argv[2]](opened)
