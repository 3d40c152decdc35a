"""A node that receives a newer batch format stops before it applies that batch or anything after it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tenure.cluster.protocol.batches import batch_of
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.raft import node as raft_node
from tenure.cluster.raft.formats import encode_snapshot
from tenure.cluster.server import format_level
from tenure.runtime.errors import CoordinationError
from tests.cluster.server.support_format_levels import Group, formed_group, table
from tests.simulation.raft.variants import SKIPS_UNKNOWN_FORMAT, UNMODIFIED, Variant

NEWER = bytes([FORMAT_LEVEL + 1]) + batch_of(pack([int(Op.TICK)]), 1, 5_000)[1:]


def fatal_error(group: Group, name: str) -> str:
    (why,) = group[name].fatal
    return why


def assert_leader_stops(group: Group, leader: str, others: str, index: int, state: bytes) -> None:
    """Have this leader commit a batch in an unknown format, and check that it stops with its state unchanged."""
    if not group[leader].raft.is_leader:
        group.elect(leader, others, silent_once_elected=True)
    group.heartbeat(leader, others, 6)
    assert fatal_error(group, leader) == (
        f"the Raft group uses batch format level {FORMAT_LEVEL + 1}, but this node only supports {FORMAT_LEVEL}; "
        "upgrade tenure on this node"
    )
    assert table(group, leader).snapshot() == state
    group.work(leader)
    newest = group[leader].storage.snapshots.latest()
    assert newest is None or newest[0] < index, "no snapshot may include the unapplied batch"
    assert group[leader].raft.propose(b"another") is None


@pytest.mark.shows("E12")
def test_newer_format_stops_node_before_later_entries_are_applied() -> None:
    group = formed_group()
    state = table(group, "A").snapshot()
    # One acknowledgment commits both batches. The second has a supported format, but must not be applied either.
    index = group["A"].raft.propose(NEWER)
    group["A"].raft.propose(batch_of(pack([int(Op.TICK)]), table(group, "A").epoch, 9_000))
    assert index is not None
    assert_leader_stops(group, "A", "BC", index, state)
    group.isolate("A")
    # The next leader has the batch in its log and stops for the same reason, even after a restart.
    assert_leader_stops(group, "B", "C", index, state)
    assert not group["C"].fatal, "C does not know yet that the batch is committed"
    group.kill("B")
    group["B"].fatal.clear()
    group.restart("B", "C")
    assert_leader_stops(group, "B", "C", index, state)


def s16_old_node_gets_new_format(variant: Variant) -> Group:
    """A and B are upgraded but C is not. A lease is granted in the newer format, followed by an older-format batch."""
    group = formed_group(variant, "AB")
    grant = pack([int(Op.ACQUIRE), b"a" * 16, b"job", 60_000, 1, 0, 0, b"test:1", b""])
    epoch = table(group, "A").epoch
    assert group["A"].raft.propose(bytes([FORMAT_LEVEL + 1]) + batch_of(grant, epoch, 5_000)[1:]) is not None
    group["A"].raft.propose(batch_of(pack([int(Op.TICK)]), epoch, 6_000))
    group.heartbeat("A", "BC", 6)
    return group


@pytest.mark.shows("s16")
def test_old_node_stops_instead_of_diverging() -> None:
    whole = s16_old_node_gets_new_format(UNMODIFIED)
    assert table(whole, "A").snapshot() == table(whole, "B").snapshot()
    assert "upgrade tenure on this node" in fatal_error(whole, "C")
    assert whole["C"].raft.status().applied_index < whole["B"].raft.status().applied_index
    passed = s16_old_node_gets_new_format(SKIPS_UNKNOWN_FORMAT)
    assert not passed["C"].fatal
    assert len({passed[name].raft.status().applied_index for name in "ABC"}) == 1
    assert table(passed, "A").snapshot() == table(passed, "B").snapshot() != table(passed, "C").snapshot()


@pytest.mark.shows("E12")
def test_node_stops_when_format_level_is_raised_beyond_its_own() -> None:
    group = formed_group()
    epoch = table(group, "A").epoch
    group["A"].raft.propose(batch_of(pack([int(Op.RAISE_LEVEL), FORMAT_LEVEL + 1]), epoch, 5_000))
    group.heartbeat("A", "BC", 6)
    assert [table(group, name).level for name in "ABC"] == [FORMAT_LEVEL + 1] * 3
    state = table(group, "A").snapshot()
    index = group["A"].raft.propose(batch_of(pack([int(Op.TICK)]), epoch, 9_000))
    assert index is not None
    assert_leader_stops(group, "A", "BC", index, state)


@pytest.mark.shows("E12")
def test_snapshot_in_newer_format_is_not_loaded() -> None:
    group = formed_group()
    node = group["A"]
    state = table(group, "A").snapshot()
    newer = state.replace(b"tenure table" + bytes([FORMAT_LEVEL]), b"tenure table" + bytes([FORMAT_LEVEL + 1]))
    assert newer != state
    index, term = node.last, node.raft.term
    node.storage.snapshots.save(index, term, encode_snapshot(index, term, "ABC", newer), lambda error: None)
    group.work("A")
    group.kill("A")
    with pytest.raises(
        CoordinationError, match=f"not a snapshot of a lease table at format level {FORMAT_LEVEL} or lower"
    ):
        node.boot()


@pytest.mark.shows("J3")
def test_level_rises_only_when_every_member_supports_it(monkeypatch: pytest.MonkeyPatch) -> None:
    higher = FORMAT_LEVEL + 1
    monkeypatch.setattr(format_level, "FORMAT_LEVEL", higher)
    monkeypatch.setattr(raft_node, "FORMAT_LEVEL", higher)
    group = formed_group()
    server: Any = group["A"].machine

    def levels_after_update_of(names: str) -> tuple[int, int]:
        for name in names:
            peer: Any = group["A"].raft._members.peers[name]
            peer.hello = replace(peer.hello, level=higher)
        server._level_raiser.check()
        group.heartbeat("A", "BC", 6)
        return server.table.level, server.batcher.queue.level

    assert levels_after_update_of("B") == (FORMAT_LEVEL, FORMAT_LEVEL)
    group.isolate("C")
    assert levels_after_update_of("C") == (FORMAT_LEVEL, FORMAT_LEVEL), "C could reconnect with the old release"
    group.link("A", "C")
    assert levels_after_update_of("C") == (higher, higher)
