"""Scenarios of snapshot transfers."""

from __future__ import annotations

import pytest

from tenure.cluster.raft import snapshots
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.messages import ACK, PIECE, decode
from tenure.cluster.raft.progress import Peer
from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import UNMODIFIED, Variant, broken, without

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("both_paths")]


class KeepsItsTransfer(Replication):
    """A deliberate bug: a rejection moves the next index back but does not cancel the snapshot transfer."""

    def _rewind(self, peer: Peer, index: int) -> None:
        transfer = peer.transfer
        super()._rewind(peer, index)
        peer.transfer = peer.transfer or transfer


def refusal_during_a_transfer(variant: Variant) -> World:
    """The rejection of an earlier heartbeat arrives after a snapshot transfer has started and a newer
    snapshot exists.
    """
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    w.isolate("C")
    for i in range(12):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "B")
    w.compact("A")
    w.link("A", "C")
    w.now += 0.08
    w["A"].env.fire_due()
    w.work("A")
    assert w["A"].raft._members.peers["C"].transfer is not None
    w.deliver_all("A", "C")
    answers = [decode(payload) for payload in w["C"].net.links["A"].queues["C"]]
    assert [answer[4] for answer in answers if answer[0] == ACK] == [False], "one rejection is in flight"
    for i in range(5):
        w.propose("A", f"y{i}")
    w.heartbeat("A", "B")
    w.compact("A")
    for _ in range(30):
        w.deliver_all("C", "A")
        w.tick("A")
        w.deliver_all("A", "C")
        w.work("C")
    return w


def test_rejection_cancels_transfer_and_follower_catches_up() -> None:
    w = refusal_during_a_transfer(UNMODIFIED)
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
    w.heartbeat("A", "B")
    w["A"].machine.freeze = lambda: lambda: b"\xc1"  # type: ignore[method-assign]
    w.compact("A")
    w.link("A", "C")
    for _ in range(6):
        w.deliver_all("A", "C")
        w.work("C")
        w.tick("A")
        if not w["C"].fatal:
            w.deliver_all("C", "A")
    return w


@pytest.mark.shows("I9")
def test_unloadable_snapshot_is_not_acknowledged() -> None:
    correct = snapshot_that_cannot_be_loaded(UNMODIFIED)
    assert correct["C"].fatal
    swallowed = snapshot_that_cannot_be_loaded(without("reject_bad_snapshot"))
    assert not swallowed["C"].fatal
    assert swallowed["A"].raft._members.peers["C"].match == swallowed["A"].last, (
        "the leader assumes that C has the snapshot"
    )
    assert not swallowed["C"].machine.commands


def half_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> World:
    """Part of A's snapshot has arrived at C. B's log still has all entries that C lacks."""
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 40)
    w = World("ABC", tail_bytes=0)
    w.form("A")
    w.isolate("C")
    for i in range(12):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "B")
    w.compact("A")
    w.link("A", "C")
    while not w["C"].raft._receiver.received:
        w.deliver("A", "C") if w.pending("A", "C") else w.tick("A")
        w.deliver_all("C", "A")
    w.heartbeat("A", "B", 1)
    return w


def test_deposed_leader_frees_outgoing_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    w = half_a_snapshot(monkeypatch)
    a = w["A"].raft
    for i in range(5):
        w.propose("A", f"y{i}")
    w.heartbeat("A", "B", 1)
    assert a._sender._outgoing is not None
    assert a._sender.needed_after() < a._log.applied_index, "the log is kept for C"
    w.elect("B", "A")
    w.heartbeat("B", "A")
    assert a._sender._outgoing is None
    assert a._sender.needed_after() == a._log.applied_index


def test_follower_frees_partial_snapshot_when_entries_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    w = half_a_snapshot(monkeypatch)
    w.kill("A")
    w.link("B", "C")
    w.elect("B", "C")
    w.heartbeat("B", "C")
    assert w["C"].machine.commands == w["B"].machine.commands
    assert not w["C"].raft._receiver.received


def test_received_chunks_are_not_resent_to_high_latency_follower(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The follower reports its offset, but the reply arrives only after the leader has queried it again.

    If the leader resent everything before that offset in one burst, it would exceed the connection's buffer limit and
    the connection would be closed, on every attempt.
    """
    w = half_a_snapshot(monkeypatch)
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 2)
    monkeypatch.setattr(snapshots, "PIECES_IN_FLIGHT_MAX", 3)
    w.link("A", "C")
    had = w["C"].raft._receiver.received
    w.tick("A")
    assert [(message[0], message[8]) for message in w.pending("A", "C")] == [(PIECE, 0), (PIECE, 0)], (
        "the leader queried the offset twice"
    )
    w.deliver_all("A", "C")
    w.deliver("C", "A")
    assert [message[8] for message in w.pending("A", "C")] == [had, had + 2, had + 4]
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 40)
    w.heartbeat("A", "BC", 8)
    assert w["C"].machine.commands == w["A"].machine.commands


@pytest.mark.parametrize("free_bytes", [0, World.segment_bytes])
@pytest.mark.shows("E7")
def test_follower_waits_for_disk_space_before_saving_snapshot(
    free_bytes: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Space for the snapshot alone is not enough, because the journal may need a new segment before it can
    delete one.
    """
    w = World("ABC", tail_bytes=0)
    w.form("A")
    w.isolate("C")
    w.propose("A", "x0")
    w.heartbeat("A", "B")
    w.compact("A")
    drive = w["C"].drive
    used = sum(map(len, drive.files().values()))
    drive.capacity_bytes = used + free_bytes
    w.link("A", "C")
    w.heartbeat("A", "BC", 6)
    assert not w["C"].fatal
    assert w["C"].raft.leader == "A"
    assert not w["C"].machine.commands
    assert caplog.text.count("raft.snapshot_no_space") == 1
    drive.capacity_bytes = used + w.segment_bytes + 4096
    w.propose("A", "x1")
    w.heartbeat("A", "BC", 4)
    assert w["C"].machine.commands == w["A"].machine.commands
    assert w["A"].raft._members.peers["C"].match == w["A"].last


@pytest.mark.shows("E7")
def test_follower_needs_space_for_own_and_received_snapshot() -> None:
    """The follower's own snapshot is only partly written, so it does not occupy its full size yet."""
    w = World("ABC", tail_bytes=0)
    w.form("A")
    for _ in range(20):
        w.propose("A", "x" * 10_000)
        w.heartbeat("A", "BC", 1)
    w.isolate("C")
    w.propose("A", "y0")
    w.heartbeat("A", "B")
    w.compact("A")
    c, drive = w["C"], w["C"].drive
    drive.capacity_bytes = sum(map(len, drive.files().values())) + 210_000 + w.segment_bytes
    c.raft._runtime.guard(c.raft._compaction.compact)
    c.env.do_disk_job()
    w.link("A", "C")
    for _ in range(8):
        w.tick("A")
        w.deliver_all("A", "C")
        w.deliver_all("C", "A")
    w.work("C")
    assert not c.fatal
    drive.capacity_bytes += 210_000
    w.heartbeat("A", "BC", 4)
    assert c.machine.commands == w["A"].machine.commands
