"""Runs many seeds of the Raft simulation in parallel, on all cores."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import closing
from typing import Any, NamedTuple

from tests.simulation.cluster.worker_pool import WorkerPool, command_of
from tests.simulation.raft.world import run_seed

RUN_LIMIT_S = 300.0
"""A run normally takes well under a second, so a run that exceeds this limit is considered hung."""


class Report(NamedTuple):
    seed: int
    acked: int
    elections: int
    trouble: str


def run_job(job: dict[str, Any]) -> list[Any]:
    """Run one seed in a child process."""
    checker = run_seed(job["seed"], job["profile"]).checker
    return [len(checker.acked), checker.elections, str(checker.violations[0]) if checker.violations else ""]


def reports(profile: str, seeds: Iterable[int]) -> list[Report]:
    """Return one report per seed, in order of completion."""
    jobs = ({"seed": seed, "profile": profile} for seed in seeds)
    pool = WorkerPool(command_of("tests.simulation.raft.parallel_runs", "run_job"), os.cpu_count() or 1, RUN_LIMIT_S)
    with closing(pool.run(jobs)) as all_done:
        return [Report(done.job["seed"], *(done.answer or (0, 0, done.trouble))) for done in all_done]
