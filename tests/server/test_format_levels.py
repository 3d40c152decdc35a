"""A node that receives a newer batch format stops before it applies that batch or anything after it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import pytest

from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.raft import node as raft_node
from tenure.cluster.raft.formats import encode_snapshot
from tenure.cluster.server import format_level
from tenure.cluster.server.batcher import batch_of
from tenure.cluster.server.server import Server
from tenure.core.errors import CoordinationError
from tests.raft.lab import LabNode, World
from tests.raft.variants import PASSES_OVER, WHOLE, Variant

pytestmark = pytest.mark.fast

NEWER = bytes([FORMAT_LEVEL + 1]) + batch_of(pack([int(Op.TICK)]), 1, 5_000)[1:]


class Bound(Server):
    """A server that gets its log later."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "raft":
            self.bind(value)


class NewRelease(Bound):
    """A table that knows one more format level, without any difference."""

    def apply(self, index: int, term: int, command: bytes) -> None:
        super().apply(index, term, bytes([min(command[0], FORMAT_LEVEL)]) + command[1:])


class Group(World):
    """Raft nodes with real servers. ``upgraded``: those with a newer release."""

    def __init__(self, variant: Variant, upgraded: str) -> None:
        self._upgraded = upgraded
        super().__init__("ABC", variant, compact_bytes=1, tail_bytes=0)

    def machine_of(self, node: LabNode) -> Any:
        server = NewRelease if node.name in self._upgraded else Bound
        return server(cast(Env, node.env), new_cluster_id=lambda: b"c" * 16, peers_wall_s=lambda: 1.0)


def grown(variant: Variant = WHOLE, upgraded: str = "") -> Group:
    """Three nodes in their first epoch, which A leads."""
    group = Group(variant, upgraded)
    group.form("A")
    group.beat("A", "BC", 6)
    assert [table(group, name).epoch for name in "ABC"] == [group["A"].raft.term] * 3
    return group


def table(group: Group, name: str) -> Any:
    return cast(Any, group[name].machine).table


def told(group: Group, name: str) -> str:
    (why,) = group[name].fatal
    return why


def stops(group: Group, leader: str, others: str, index: int, state: bytes) -> None:
    """This leader commits a batch of an unknown format. It stops with the reason, and keeps the state from before."""
    if not group[leader].raft.is_leader:
        group.elect(leader, others, and_no_more=True)
    group.beat(leader, others, 6)
    assert (
        told(group, leader)
        == f"the Raft group uses batch format level {FORMAT_LEVEL + 1}, but this node only supports {FORMAT_LEVEL}; upgrade tenure on this node"
    )
    assert table(group, leader).snapshot() == state
    group.work(leader)
    newest = group[leader].storage.snapshots.latest()
    assert newest is None or newest[0] < index, "no snapshot says that it was applied"
    assert group[leader].raft.propose(b"another") is None


@pytest.mark.shows("E12")
def test_a_command_of_a_newer_format_stops_the_node_before_anything_after_it() -> None:
    group = grown()
    state = table(group, "A").snapshot()
    # One acknowledgement commits both: the older one behind it must not be applied either.
    index = group["A"].raft.propose(NEWER)
    group["A"].raft.propose(batch_of(pack([int(Op.TICK)]), table(group, "A").epoch, 9_000))
    assert index is not None
    stops(group, "A", "BC", index, state)
    group.isolate("A")
    # The next leader has it in its log, and comes to the same end; also after a restart.
    stops(group, "B", "C", index, state)
    assert not group["C"].fatal, "nobody has told it that it is committed"
    group.kill("B")
    group["B"].fatal.clear()
    group.restart("B", "C")
    stops(group, "B", "C", index, state)


def s16_an_old_node_meets_a_new_command(variant: Variant) -> Group:
    """A and B are upgraded, C is not. A name is granted in the newer format, and a batch of the older one follows."""
    group = grown(variant, "AB")
    grant = pack([int(Op.ACQUIRE), b"a" * 16, b"job", 60_000, 1, 0, 0, b"test:1", b""])
    epoch = table(group, "A").epoch
    assert group["A"].raft.propose(bytes([FORMAT_LEVEL + 1]) + batch_of(grant, epoch, 5_000)[1:]) is not None
    group["A"].raft.propose(batch_of(pack([int(Op.TICK)]), epoch, 6_000))
    group.beat("A", "BC", 6)
    return group


@pytest.mark.shows("s16")
def test_no_node_goes_on_with_another_state() -> None:
    whole = s16_an_old_node_meets_a_new_command(WHOLE)
    assert table(whole, "A").snapshot() == table(whole, "B").snapshot()
    assert "upgrade tenure on this node" in told(whole, "C")
    assert whole["C"].raft.status()["applied_index"] < whole["B"].raft.status()["applied_index"]
    passed = s16_an_old_node_meets_a_new_command(PASSES_OVER)
    assert not passed["C"].fatal
    assert len({passed[name].raft.status()["applied_index"] for name in "ABC"}) == 1
    assert table(passed, "A").snapshot() == table(passed, "B").snapshot() != table(passed, "C").snapshot()


@pytest.mark.shows("E12")
def test_a_group_that_was_raised_leaves_an_older_node_behind() -> None:
    group = grown()
    epoch = table(group, "A").epoch
    group["A"].raft.propose(batch_of(pack([int(Op.RAISE_LEVEL), FORMAT_LEVEL + 1]), epoch, 5_000))
    group.beat("A", "BC", 6)
    assert [table(group, name).level for name in "ABC"] == [FORMAT_LEVEL + 1] * 3
    state = table(group, "A").snapshot()
    index = group["A"].raft.propose(batch_of(pack([int(Op.TICK)]), epoch, 9_000))
    assert index is not None
    stops(group, "A", "BC", index, state)


@pytest.mark.shows("E12")
def test_a_snapshot_of_a_newer_format_is_not_loaded() -> None:
    group = grown()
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
def test_level_rises_only_when_every_member_reads_it(monkeypatch: pytest.MonkeyPatch) -> None:
    higher = FORMAT_LEVEL + 1
    monkeypatch.setattr(format_level, "FORMAT_LEVEL", higher)
    monkeypatch.setattr(raft_node, "FORMAT_LEVEL", higher)
    group = grown()
    server: Any = group["A"].machine

    def levels_after_update_of(names: str) -> tuple[int, int]:
        for name in names:
            peer: Any = group["A"].raft._members.peers[name]
            peer.hello = replace(peer.hello, level=higher)
        server._level_raiser.check()
        group.beat("A", "BC", 6)
        return server.table.level, server.batcher.queue.level

    assert levels_after_update_of("B") == (FORMAT_LEVEL, FORMAT_LEVEL)
    group.isolate("C")
    assert levels_after_update_of("C") == (FORMAT_LEVEL, FORMAT_LEVEL), "it may come back with the older release"
    group.link("A", "C")
    assert levels_after_update_of("C") == (higher, higher)
