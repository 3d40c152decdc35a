"""Tests for jobs whose workers are also the Raft nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tests.jobs.support_embedded import Group
from tests.jobs.support_jobs import states
from tests.support import eventually


@pytest.fixture
def group(tmp_path: Path) -> Iterator[Group]:
    yield (made := Group(tmp_path))
    for process in made.processes:
        process.kill()
        process.wait()


@pytest.mark.parametrize("gap_s", [0.0, 0.5])
def test_stopping_all_processes_during_a_step_leaves_no_doubt(group: Group, gap_s: float) -> None:
    group.start()
    with tenure.connect(group.peers, wait=False, timeout=30) as operator:
        eventually(lambda: len({lease.node_id for lease in operator.leases()}) == 3, 60, "all workers are running")
        tenure.job(operator, "mail")(print).submit("a")
        eventually(group.senders, 30, "the step has begun")
    (busy,) = group.senders()
    assert group.stop_during_step(busy, gap_s) == [0, 0, 0]
    assert "node.drain_timeout" not in group.log()

    group.start()
    with tenure.connect(group.peers, wait=False, timeout=30) as operator:
        eventually(lambda: set(states(operator, "mail").values()) <= {"in_doubt"}, 60, "the run has ended")
        assert states(operator, "mail") == {}
    assert group.senders() == [busy]
