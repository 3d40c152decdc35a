"""An epoch entry does not change cluster time."""

from __future__ import annotations

from typing import Any, cast

import pytest

from tenure.cluster.protocol.batches import batch_of
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.server.server import Server
from tests.cluster.server.support_format_levels import Group, formed_group, table
from tests.simulation.cluster.mutants.leases import epoch_entry_is_a_base

ROUNDING_MS = 2


def server(group: Group, name: str) -> Server:
    return cast(Server, group[name].machine)


def tick(group: Group, leader: str, followers: str) -> int:
    """Apply an empty tick from this leader on all nodes, and return the new cluster time."""
    server(group, leader).batcher.submit(pack([int(Op.TICK)]), lambda answer: None)
    group[leader].env.run_soon()
    group.heartbeat(leader, followers, 2)
    times: set[int] = {table(group, name).time_ms for name in leader + followers}
    assert len(times) == 1
    return times.pop()


def elections_in_a_row(rounds: int = 3) -> tuple[float, float]:
    """Hold several elections about a second apart, and return the elapsed real time and cluster time in
    milliseconds.
    """
    group = formed_group()
    before_ms = tick(group, "A", "BC")
    began = group.now  # The followers have just applied the batch, and A did so slightly earlier.
    leaders = ["B", "C", "A"] * rounds
    for leader in leaders:
        others = "ABC".replace(leader, "")
        epoch = table(group, leader).epoch
        group.elect(leader, others)
        group.heartbeat(leader, others, 2)
        assert table(group, leader).epoch > epoch, "the new leader's epoch entry was applied"
        assert table(group, leader).time_ms == before_ms, "an epoch entry must not advance cluster time"
    stamped = group.now
    return (stamped - began) * 1000, tick(group, leaders[-1], "ABC".replace(leaders[-1], "")) - before_ms


@pytest.mark.shows("B4")
def test_consecutive_elections_do_not_prolong_leases() -> None:
    real_ms, cluster_ms = elections_in_a_row()
    assert real_ms > 6_000
    assert real_ms - ROUNDING_MS <= cluster_ms <= real_ms + 500, (
        "no time is lost, because each leader measures from the last batch"
    )


@pytest.mark.shows("B4")
def test_cluster_time_stalls_if_epoch_entry_resets_clock_base() -> None:
    with epoch_entry_is_a_base():
        real_ms, cluster_ms = elections_in_a_row()
    assert cluster_ms < real_ms - 5_000


@pytest.mark.shows("I3")
def test_batch_from_past_epoch_does_not_reset_clock_base() -> None:
    group = formed_group()
    before_ms = tick(group, "A", "BC")
    epoch, began = table(group, "A").epoch, group.now
    group.elect("B", "AC")
    group.heartbeat("B", "AC", 2)
    group.now += 1.0
    # Every node rejects a late batch from a deposed leader, and the next leader's clock must not start from it.
    group["B"].raft.propose(batch_of(pack([int(Op.TICK)]), epoch, before_ms + 600_000))
    group.heartbeat("B", "AC", 2)
    late: Any = {table(group, name).time_ms for name in "ABC"}
    assert late == {before_ms}
    group.elect("C", "AB")
    group.heartbeat("C", "AB", 2)
    real_ms = (group.now - began) * 1000
    cluster_ms = tick(group, "C", "AB") - before_ms
    assert real_ms - ROUNDING_MS <= cluster_ms <= real_ms + 500
