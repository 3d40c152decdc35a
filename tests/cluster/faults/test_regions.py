"""Grants, failover and consistent reads with nodes in three regions that are 100 ms (round trip) apart."""

from __future__ import annotations

from pathlib import Path

import pytest

import tenure
from tenure.runtime.env import boot_clock
from tests.cluster.faults.support_group import LinkedGroup
from tests.cluster.faults.support_regions import ONE_WAY_S, OPTIONS

ROUNDS = 5


@pytest.mark.shows("E16", "A4")
def test_a_group_in_three_regions(tmp_path: Path) -> None:
    with (
        LinkedGroup(tmp_path, options=OPTIONS, delay_s=ONE_WAY_S) as group,
        tenure.connect(group.endpoints, timeout=30.0) as coordinator,
    ):
        kept = coordinator.acquire("kept", lease_time=600.0)
        assert kept is not None
        took_s = []
        for _ in range(ROUNDS):
            begun = boot_clock()
            lease = coordinator.acquire("job", lease_time=60.0)
            took_s.append(boot_clock() - begun)
            assert lease is not None
            assert lease.release()
        assert min(took_s) >= 2 * ONE_WAY_S, "a grant takes a round trip to a majority"

        group.leader().kill()
        after = coordinator.acquire("job", lease_time=60.0)
        assert after is not None
        assert after.token > kept.token
        state = coordinator.state("kept", consistent=True)
        assert state.leader is not None
        assert state.leader.token == kept.token
        assert after.release()
        assert kept.release()
