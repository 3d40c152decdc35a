"""Mutual exclusion, increasing tokens and quick takeover while the nodes of a real Raft group are killed."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from tenure.core.runtime.env import boot_clock
from tests.cluster.support_run_log import Run
from tests.cluster.support_workers import Worker, all_runs, assert_exclusive, next_run_after, working
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

TAKEOVER_S = 2.0


def _wait_until(moment: float) -> None:
    eventually(lambda: boot_clock() >= moment, moment - boot_clock() + 1.0, "the clock advances")


def _longest_pause(runs: list[Run], begin: float, end: float) -> float:
    """Return the longest gap between run starts. The first run after a kill may stem from an earlier grant."""
    starts = [begin, *(run.start for run in runs if begin < run.start < end), end]
    return max(later - sooner for sooner, later in pairwise(starts))


@pytest.mark.timeout(180)
@pytest.mark.shows("I1", "I2")
@pytest.mark.parametrize(
    "kill_times", [pytest.param([1.0], id="once"), pytest.param([5.0, 12.0], id="twice", marks=pytest.mark.campaign)]
)
def test_eight_workers_while_the_raft_leader_is_killed(tmp_path: Path, kill_times: list[float]) -> None:
    with NodeGroup(tmp_path) as group:
        workers = [Worker(number, tmp_path, ["--connect", group.endpoints, "--name", "job"]) for number in range(1, 9)]
        with working(workers):
            next_run_after(workers, 0.0, 20.0)
            begun = boot_clock()
            kills = []
            for kill_at in kill_times:
                _wait_until(begun + kill_at)
                leader = group.leader()
                kills.append(boot_clock())
                leader.kill()
                next_run_after(workers, kills[-1] + 0.1, 15.0)
                _wait_until(boot_clock() + 1.0)
                leader.start()
            _wait_until(begun + kill_times[-1] + 8.0)
            late = boot_clock() - 4.0
            for worker in workers:
                assert worker.process is not None
                assert worker.process.poll() is None, f"worker {worker.number} exited unexpectedly\n{worker.output()}"
            for worker in workers:
                worker.end()
        runs = assert_exclusive(workers)
        pauses = [_longest_pause(runs, kill, kill + 5.0) for kill in kills]
        assert max(pauses) < TAKEOVER_S, f"the longest time without a new run after each kill: {pauses}\n{group.logs()}"
        assert {run.worker for run in runs if run.start > late} == set(range(1, 9)), (
            "every worker must still get turns at the end"
        )
        assert len(runs) > 200


@pytest.mark.timeout(180)
@pytest.mark.shows("I1", "I2")
def test_embedded_workers_one_killed_and_restarted(tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    workers = [
        Worker(
            number,
            tmp_path,
            [
                *("--join", address, "--peers", ",".join(addresses), "--data-dir", str(tmp_path / f"node-{number}")),
                *("--name", "job", "--lease-s", "2"),
            ],
        )
        for number, address in enumerate(addresses, 1)
    ]
    with working(workers):
        next_run_after(workers, 0.0, 30.0)
        eventually(lambda: {run.worker for run in all_runs(workers)} == {1, 2, 3}, 10.0, "each of the three led once")
        killed_at = workers[0].kill()
        # If the worker died while holding the lease, its 2-second lease must expire first.
        next_run_after(workers, killed_at, 2.0 + 2 * TAKEOVER_S)
        _wait_until(boot_clock() + 2.0)
        back_at = boot_clock()
        workers[0].start()
        eventually(
            lambda: any(run.start > back_at for run in workers[0].runs()), 20.0, "the restarted node leads again"
        )
        for worker in workers:
            worker.end()
    assert_exclusive(workers)
