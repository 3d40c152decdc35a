"""Moving the wall clocks of running nodes and clients by an hour in either direction has no effect."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

import tenure
from tests.cluster.faults.support_event_log import merged
from tests.cluster.faults.support_group import STEADY, status_of
from tests.cluster.faults.support_machine import WallClock, forget_faketime, wall_clock
from tests.cluster.faults.support_workers import WorkerProcess, event_logs, running_workers
from tests.simulation.history.checker import check
from tests.support import eventually
from tests.support.nodes import NodeGroup

HOUR_S = 3600
# The clock offsets in each step, for the three nodes and then the client.
STEPS = ((HOUR_S, 0, -HOUR_S, HOUR_S), (-HOUR_S, HOUR_S, HOUR_S, -HOUR_S))
# The lease time, and the most of it that may have elapsed when the test checks the lease.
LEASE_S, GONE_S = 5400.0, 60.0


def wait_for_grants(worker: WorkerProcess, when: str) -> None:
    """Wait until the worker has been granted a few more leases."""

    def count() -> int:
        return worker.event_logs[0].read_text().count('"grants": [[')

    seen = count()
    eventually(lambda: count() > seen + 2, 20.0, f"grants continue {when}\n{worker.output()}")


@pytest.mark.shows("B1", "B3", "I3")
def test_wall_clock_jumps_have_no_effect(tmp_path: Path) -> None:
    clocks: list[WallClock] = []
    for number in range(4):
        clock = wall_clock(tmp_path / f"clock-{number}")
        if isinstance(clock, str):
            pytest.skip(clock)
        clocks.append(clock)
    # The election timeout is raised so that only a clock jump, not a busy machine, could cause an election.
    group = NodeGroup(tmp_path, options=STEADY)
    for node, clock in zip(group.nodes, clocks, strict=False):
        node.environ.update(clock.environ)
    with ExitStack() as stack:
        pids: list[int] = []
        stack.callback(lambda: forget_faketime(*pids))
        stack.enter_context(group)
        arguments = ["--connect", group.endpoints, "--name", "job", "--work", "mutex"]
        worker = WorkerProcess("worker", tmp_path, arguments, clocks[3].environ)
        with running_workers([worker], 1), tenure.connect(group.endpoints) as coordinator:
            pids += [worker.pid, *(node.pid for node in group.nodes)]
            lease = coordinator.acquire("long", lease_time=LEASE_S)
            assert lease is not None
            term = status_of(group.leader()).term
            for step in STEPS:
                for clock, ahead_s in zip(clocks, step, strict=True):
                    clock.set(ahead_s)
                wait_for_grants(worker, f"with the clocks at {step}")
                state = coordinator.state("long", consistent=True)
                assert state.leader is not None
                assert state.leader.token == lease.token
                assert LEASE_S - GONE_S < state.leader.expires_in <= LEASE_S
            assert status_of(group.leader()).term == term, "there must be no election"
            worker.end()
            assert lease.release()
    assert not check(merged(event_logs([worker])))
