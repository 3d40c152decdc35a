"""Sending a snapshot. The simulation found one of these schedules (`python -m tests.sim --seed 2001` at 27de3ec)."""

from __future__ import annotations

import pytest

from tenure.cluster.raft import snapshots
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.messages import ACK, PIECE, decode
from tenure.cluster.raft.progress import Peer
from tests.raft.lab import World
from tests.raft.variants import WHOLE, Variant, broken, without

pytestmark = pytest.mark.fast


class KeepsItsTransfer(Replication):
    """A refusal sets the next entry back, but does not end the transfer."""

    def _rewind(self, peer: Peer, index: int) -> None:
        transfer = peer.transfer
        super()._rewind(peer, index)
        peer.transfer = peer.transfer or transfer


def refusal_during_a_transfer(variant: Variant) -> World:
    """A heartbeat sent while a snapshot is read is refused after its transfer has begun. By then there is a newer snapshot."""
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    w.isolate("C")
    for i in range(12):
        w.propose("A", f"x{i}")
    w.beat("A", "B")
    w.compact("A")
    w.link("A", "C")
    w.now += 0.08
    w["A"].env.fire_due()
    w.work("A")
    assert w["A"].raft._members.peers["C"].transfer is not None
    w.flow("A", "C")
    answers = [decode(payload) for payload in w["C"].net.links["A"].queues["C"]]
    assert [answer[4] for answer in answers if answer[0] == ACK] == [False], "one refusal is under way"
    for i in range(5):
        w.propose("A", f"y{i}")
    w.beat("A", "B")
    w.compact("A")
    for _ in range(30):
        w.flow("C", "A")
        w.tick("A")
        w.flow("A", "C")
        w.work("C")
    return w


def test_a_refusal_during_a_transfer_ends_it_and_the_follower_catches_up() -> None:
    w = refusal_during_a_transfer(WHOLE)
    assert w["A"].raft._members.peers["C"].match == w["A"].last
    assert w["C"].machine.commands == w["A"].machine.commands
    stuck = refusal_during_a_transfer(broken(KeepsItsTransfer))
    assert stuck["A"].raft._members.peers["C"].match < stuck["A"].last
    assert not stuck.checker.violations


def snapshot_that_cannot_be_loaded(variant: Variant) -> World:
    """The leader's snapshot is undamaged, but the state machine cannot read it."""
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    w.isolate("C")
    w.propose("A", "x0")
    w.beat("A", "B")
    w["A"].machine.freeze = lambda: lambda: b"\xc1"  # type: ignore[method-assign]
    w.compact("A")
    w.link("A", "C")
    for _ in range(6):
        w.flow("A", "C")
        w.work("C")
        w.tick("A")
        if not w["C"].fatal:
            w.flow("C", "A")
    return w


@pytest.mark.shows("I9")
def test_what_was_not_loaded_is_not_acknowledged() -> None:
    whole = snapshot_that_cannot_be_loaded(WHOLE)
    assert whole["C"].fatal
    swallowed = snapshot_that_cannot_be_loaded(without("failstop"))
    assert not swallowed["C"].fatal
    assert swallowed["A"].raft._members.peers["C"].match == swallowed["A"].last, "the leader counts on it"
    assert not swallowed["C"].machine.commands


def half_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> World:
    """Part of A's snapshot has arrived at C. B's log still has all entries that C lacks."""
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 40)
    w = World("ABC", tail_bytes=0)
    w.form("A")
    w.isolate("C")
    for i in range(12):
        w.propose("A", f"x{i}")
    w.beat("A", "B")
    w.compact("A")
    w.link("A", "C")
    while not w["C"].raft._receiver._arrived:
        w.deliver("A", "C") if w.pending("A", "C") else w.tick("A")
        w.flow("C", "A")
    w.beat("A", "B", 1)
    return w


def test_a_deposed_leader_lets_go_of_the_snapshot_that_it_was_sending(monkeypatch: pytest.MonkeyPatch) -> None:
    w = half_a_snapshot(monkeypatch)
    a = w["A"].raft
    for i in range(5):
        w.propose("A", f"y{i}")
    w.beat("A", "B", 1)
    assert a._sender._outgoing is not None
    assert a._sender.needed_after() < a._log.applied_index, "the log is kept for C"
    w.elect("B", "A")
    w.beat("B", "A")
    assert a._sender._outgoing is None
    assert a._sender.needed_after() == a._log.applied_index


def test_a_follower_lets_go_of_half_a_snapshot_when_entries_came_instead(monkeypatch: pytest.MonkeyPatch) -> None:
    w = half_a_snapshot(monkeypatch)
    w.kill("A")
    w.link("B", "C")
    w.elect("B", "C")
    w.beat("B", "C")
    assert w["C"].machine.commands == w["B"].machine.commands
    assert not w["C"].raft._receiver._arrived


def test_what_has_arrived_of_a_snapshot_is_not_sent_again_to_a_follower_far_away(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its answer says how much it has, but arrives after the next question. If the leader sent everything before that at once, it would
    exceed the connection's limit and close it, again and again."""
    w = half_a_snapshot(monkeypatch)
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 2)
    monkeypatch.setattr(snapshots, "PIECES_IN_FLIGHT_MAX", 3)
    w.link("A", "C")
    had = len(w["C"].raft._receiver._arrived)
    w.tick("A")
    assert [(message[0], message[8]) for message in w.pending("A", "C")] == [(PIECE, 0), (PIECE, 0)], (
        "it was asked twice"
    )
    w.flow("A", "C")
    w.deliver("C", "A")
    assert [message[8] for message in w.pending("A", "C")] == [had, had + 2, had + 4]
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 40)
    w.beat("A", "BC", 8)
    assert w["C"].machine.commands == w["A"].machine.commands


@pytest.mark.parametrize("free_bytes", [0, World.segment_bytes])
@pytest.mark.shows("E7")
def test_a_follower_without_space_for_a_snapshot_waits_for_it(
    free_bytes: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Space for the snapshot alone is not enough: the journal may need a new segment before it can delete one."""
    w = World("ABC", tail_bytes=0)
    w.form("A")
    w.isolate("C")
    w.propose("A", "x0")
    w.beat("A", "B")
    w.compact("A")
    drive = w["C"].drive
    used = sum(map(len, drive.files().values()))
    drive.capacity_bytes = used + free_bytes
    w.link("A", "C")
    w.beat("A", "BC", 6)
    assert not w["C"].fatal
    assert w["C"].raft.leader == "A"
    assert not w["C"].machine.commands
    assert caplog.text.count("raft.snapshot_waits") == 1
    drive.capacity_bytes = used + w.segment_bytes + 4096
    w.propose("A", "x1")
    w.beat("A", "BC", 4)
    assert w["C"].machine.commands == w["A"].machine.commands
    assert w["A"].raft._members.peers["C"].match == w["A"].last


@pytest.mark.shows("E7")
def test_a_follower_that_writes_a_snapshot_of_its_own_needs_space_for_both() -> None:
    """The snapshot that is being written takes little space so far."""
    w = World("ABC", tail_bytes=0)
    w.form("A")
    for _ in range(20):
        w.propose("A", "x" * 10_000)
        w.beat("A", "BC", 1)
    w.isolate("C")
    w.propose("A", "y0")
    w.beat("A", "B")
    w.compact("A")
    c, drive = w["C"], w["C"].drive
    drive.capacity_bytes = sum(map(len, drive.files().values())) + 210_000 + w.segment_bytes
    c.raft._runtime.guard(c.raft._compaction.compact)
    c.env.do_disk_job()
    w.link("A", "C")
    for _ in range(8):
        w.tick("A")
        w.flow("A", "C")
        w.flow("C", "A")
    w.work("C")
    assert not c.fatal
    drive.capacity_bytes += 210_000
    w.beat("A", "BC", 4)
    assert c.machine.commands == w["A"].machine.commands
