"""Leadership, grants, failover and consistent reads with nodes in three regions that are 100 ms (round trip) apart."""

from __future__ import annotations

import statistics
import sys
from pathlib import Path

import pytest

import tenure
from tenure.cluster.embedded import ELECTIONS
from tenure.core.runtime.env import boot_clock
from tests.cluster.faults.support_group import LinkedGroup, status_of

ONE_WAY_S = 0.05
ROUNDS = 20
# The election timeouts that the documentation recommends for this setup.
SHORTEST_S, LONGEST_S, _ = ELECTIONS["region"]
# The longest election timeout, two round trips for votes, one for the first entry, and slack for a busy machine.
FAILOVER_S = LONGEST_S + 6 * ONE_WAY_S + 5.0


@pytest.mark.shows("E16", "A4")
@pytest.mark.alone
def test_a_group_in_three_regions(tmp_path: Path) -> None:
    options = ("--durability", "process", "--election-timeout", str(SHORTEST_S))
    with (
        LinkedGroup(tmp_path, options=options, delay_s=ONE_WAY_S) as group,
        tenure.connect(group.endpoints, timeout=30.0) as coordinator,
    ):
        kept = coordinator.acquire("kept", lease_time=600.0)
        assert kept is not None
        leader = group.leader()
        term = status_of(leader).term
        took_s = []
        for _ in range(ROUNDS):
            begun = boot_clock()
            lease = coordinator.acquire("job", lease_time=60.0)
            took_s.append(boot_clock() - begun)
            assert lease is not None
            assert lease.release()
        assert status_of(leader).term == term, f"there must be no election\n{group.logs()}"
        assert min(took_s) >= 2 * ONE_WAY_S, "a grant takes a round trip to a majority"

        leader.kill()
        killed_at = boot_clock()
        after = coordinator.acquire("job", lease_time=60.0)
        failover_s = boot_clock() - killed_at
        assert after is not None
        assert after.token > kept.token
        assert failover_s < FAILOVER_S, f"{failover_s:.2f} s\n{group.logs()}"
        state = coordinator.state("kept", consistent=True)
        assert state.leader is not None
        assert state.leader.token == kept.token
        assert after.release()
        assert kept.release()
    sys.stderr.write(f"a grant: {1000 * statistics.median(took_s):.0f} ms, failover: {failover_s:.2f} s\n")
