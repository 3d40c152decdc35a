"""Reads through a lagging follower see all earlier writes and do not show expired leases."""

from __future__ import annotations

from pathlib import Path

import pytest

import tenure
from tests.cluster.faults.support_group import STEADY, LinkedGroup, status_of, wait
from tests.support import eventually

LEASE_S = 1.0
LAG_S = 0.8
ROUNDS = 5


@pytest.mark.shows("E16")
def test_reads_by_a_lagging_follower(tmp_path: Path) -> None:
    with LinkedGroup(tmp_path, options=STEADY) as group:
        leader, lagging = group.leader(), group.followers()[0]
        # Delay the leader's messages to the follower. The follower still receives them, so it starts no election.
        group.links.delay(leader.address, lagging.address, LAG_S)
        lagged = 0
        with (
            tenure.connect(leader.address, timeout=20.0) as writer,
            tenure.connect(lagging.address, timeout=20.0) as reader,
        ):
            for turn in range(ROUNDS):
                lease = writer.acquire("job", lease_time=60.0)
                assert lease is not None
                written = writer.records.put("last", str(turn).encode(), lease=lease)
                lagged += status_of(lagging).applied_index < status_of(leader).applied_index
                assert reader.records.get("last") == written
                state = reader.state("job", consistent=True)
                assert state.leader is not None
                assert state.leader.token == lease.token
                assert lease.release()
                assert reader.state("job", consistent=True).leader is None

            assert lagged, "the follower never lagged, so the test proves nothing"
            short = writer.acquire("short", lease_time=LEASE_S)
            assert short is not None
            wait(LEASE_S)
            eventually(lambda: short.confidence == "lost", 20.0, "the holder notices the expiry")
            # The lease must be shown as free even though nothing has been proposed since it expired.
            eventually(lambda: reader.state("short").leader is None, 20.0, "an expired lease is not shown")
            taken = reader.acquire("short", lease_time=60.0)
            assert taken is not None
            assert taken.token > short.token
            assert taken.release()
