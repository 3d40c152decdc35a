"""Mutual exclusion, increasing tokens and progress while the nodes of a real Raft group are killed."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from tenure.runtime.env import boot_clock
from tests.cluster.faults.support_group import caught_up
from tests.cluster.support_workers import Worker, assert_exclusive, working
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

WITHIN_S = 30.0


def _all_take_turns(workers: list[Worker]) -> None:
    since = boot_clock()

    def have_run() -> bool:
        return all(sum(run.start > since for run in worker.runs()) >= 10 for worker in workers)

    eventually(have_run, WITHIN_S, "every worker gets turns")


@pytest.mark.shows("I1", "I2")
@pytest.mark.parametrize("kills", [pytest.param(1, id="once"), pytest.param(2, id="twice", marks=pytest.mark.campaign)])
def test_eight_workers_while_the_raft_leader_is_killed(tmp_path: Path, kills: int) -> None:
    with NodeGroup(tmp_path) as group:
        workers = [Worker(number, tmp_path, ["--connect", group.endpoints, "--name", "job"]) for number in range(1, 9)]
        with working(workers):
            _all_take_turns(workers)
            for _ in range(kills):
                leader = group.leader()
                leader.kill()
                _all_take_turns(workers)
                leader.start()
                eventually(partial(caught_up, group, leader), WITHIN_S, "the node is back")
                _all_take_turns(workers)
            for worker in workers:
                worker.end()
        assert_exclusive(workers)


@pytest.mark.shows("I1", "I2")
def test_embedded_workers_one_killed_and_restarted(tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    workers = [
        Worker(
            number,
            tmp_path,
            [
                *("--join", address, "--peers", ",".join(addresses), "--data-dir", str(tmp_path / f"node-{number}")),
                *("--name", "job"),
            ],
        )
        for number, address in enumerate(addresses, 1)
    ]
    with working(workers):
        _all_take_turns(workers)
        workers[0].kill()
        _all_take_turns(workers[1:])
        workers[0].start()
        _all_take_turns(workers)
        for worker in workers:
            worker.end()
    assert_exclusive(workers)
