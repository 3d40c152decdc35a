"""State that a node must keep across a restart (hazards s13, s14 and s20 in docs/internals/raft.md).

Each scenario also runs with storage that behaves like pysyncobj's usual configuration: the term and vote are not saved,
snapshots are kept in memory, and the last dump written by a forked child wins. Two checks guard against this: each file
is validated individually, and ``check_files`` compares the files with each other.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tenure.cluster.platform.ports import Content
from tenure.cluster.raft.formats import encode_snapshot
from tenure.cluster.storage import StorageDamaged, storage
from tenure.cluster.storage import meta as meta_file
from tenure.cluster.storage.snapshots import Done, FileSnapshots, Snapshot
from tests.cluster.raft.support_scenarios import elect_and_check, rules
from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import UNMODIFIED, Variant, commands, without

pytestmark = pytest.mark.usefixtures("both_paths")


def without_check_files(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(storage, "check_files", lambda found: None)


class InMemory(FileSnapshots):
    """A deliberate bug: snapshots are kept in memory only, so they are lost on restart."""

    _kept: Snapshot | None = None

    def save(self, index: int, term: int, data: Content, done: Done) -> None:
        self._index, self._kept = index, (index, term, data[:])
        self._work.submit(lambda: None, done)

    def latest(self) -> Snapshot | None:
        return self._kept


class LastWins(FileSnapshots):
    """A deliberate bug: the snapshot that is written last replaces the others, even if it is older."""

    def _next(self) -> None:
        for name in self._disk.listdir():
            if name.startswith("snapshot-") and self._index > self._queue[0][0][0]:
                self._disk.remove(name)
        self._index = 0
        super()._next()


def s13_log_without_its_snapshot(variant: Variant) -> World:
    """All nodes compact their logs and restart."""
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    for i in range(3):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "BC")
    for name in "ABC":
        w.compact(name)
    w.propose("A", "y0")
    w.heartbeat("A", "BC")
    for name in "ABC":
        w.kill(name)
    for name in "ABC":
        w.restart(name)
    w.link("A", "B")
    return w


@pytest.mark.shows("s13", "I9")
def test_log_is_not_compacted_without_snapshot_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    correct = s13_log_without_its_snapshot(UNMODIFIED)
    assert elect_and_check(correct, "A", "B") == []
    assert commands(correct["A"].machine)[:4] == ["x0", "x1", "x2", "y0"]
    monkeypatch.setattr(storage, "FileSnapshots", InMemory)
    with pytest.raises(StorageDamaged, match="there is no snapshot"):
        s13_log_without_its_snapshot(UNMODIFIED)
    without_check_files(monkeypatch)
    with pytest.raises(StorageDamaged, match="there is no snapshot"):
        s13_log_without_its_snapshot(UNMODIFIED)
    gone = s13_log_without_its_snapshot(without("startup_recovery"))
    assert commands(gone["A"].machine) == [], "the compacted entries are lost on every node"
    assert gone["A"].raft._log.first > 1


FORGOTTEN = b"\0" * 16


def s14_term_and_vote_are_gone(before: bytes) -> World:
    """B votes for A in a term that C never sees. B then restarts, and C campaigns in the same term."""
    w = World("ABC")
    w.form("A")
    w.isolate("C")
    w.kill("A")
    w.restart("A", "B")
    w.elect("A", "B", silent_once_elected=True)
    w.kill("B")
    w["B"].drive.set_file("meta", before + w["B"].drive.files()["meta"])
    w.restart("B", "C")
    w.now += 1.0
    w["C"].raft._runtime.guard(w["C"].raft._elections.campaign)
    for _ in range(3):
        w.deliver_all("C", "B")
        w.deliver_all("B", "C")
    return w


@pytest.mark.shows("s14")
def test_restarted_node_does_not_vote_twice_election_safety(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    correct = s14_term_and_vote_are_gone(b"")
    assert correct["A"].raft.is_leader
    assert correct["B"].raft.term >= correct["A"].raft.term
    assert not correct.checker.violations
    with pytest.raises(StorageDamaged, match="meta"):
        s14_term_and_vote_are_gone(FORGOTTEN)
    decode = meta_file.decode

    def is_term_0(data: bytes) -> meta_file.PersistentState:
        """Decode the meta file, dropping only the term and the vote."""
        state = decode(data.removeprefix(FORGOTTEN))
        return replace(state, term=0, voted_for=None) if data.startswith(FORGOTTEN) else state

    monkeypatch.setattr(meta_file, "decode", is_term_0)
    with pytest.raises(StorageDamaged, match="an outdated copy"):
        s14_term_and_vote_are_gone(FORGOTTEN)
    without_check_files(monkeypatch)
    twice = s14_term_and_vote_are_gone(FORGOTTEN)
    assert "ElectionSafety" in rules(twice.checker.violations)
    assert twice["A"].raft.term == twice["C"].raft.term


def s20_late_snapshot_write(variant: Variant) -> list[tuple[str, str]]:
    """B finishes writing its own snapshot after it installed a newer one and acknowledged more entries. Then A dies."""
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    w.propose("A", "x0")
    w.heartbeat("A", "BC")
    node = w["B"]
    index, term, content = node.last, node.raft.term, node.machine.freeze()()
    w.isolate("B")
    for i in range(3):
        w.propose("A", f"y{i}")
    w.heartbeat("A", "C")
    w.compact("A")
    w.link("A", "B")
    w.heartbeat("A", "B", 6)
    assert node.storage.snapshots.index > index, "installed"
    w.isolate("C")
    for i in range(3):
        w.propose("A", f"z{i}")
    w.heartbeat("A", "B", 4)
    assert b"z2" in w.checker.acked
    node.storage.snapshots.save(index, term, encode_snapshot(index, term, "ABC", content), lambda error: None)
    w.work("B")
    w.kill("A")
    w.kill("B")
    w.restart("B", "C")
    return elect_and_check(w, "B", "C")


@pytest.mark.shows("s20", "I9")
def test_old_snapshot_never_replaces_newer_one(monkeypatch: pytest.MonkeyPatch) -> None:
    assert s20_late_snapshot_write(UNMODIFIED) == []
    monkeypatch.setattr(storage, "FileSnapshots", LastWins)
    with pytest.raises(StorageDamaged, match="begins at index"):
        s20_late_snapshot_write(UNMODIFIED)
    without_check_files(monkeypatch)
    with pytest.raises(StorageDamaged, match="begins at index"):
        s20_late_snapshot_write(UNMODIFIED)
    assert "AckedLost" in rules(s20_late_snapshot_write(without("startup_recovery")))
