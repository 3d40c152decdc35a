"""Snapshot and restart scenarios (hazards s01, s04, s05, s06, s07 and s12 in docs/internals/raft.md).

As in ``test_scenario_log``, each scenario runs both on the unmodified node and with its safeguards disabled.
"""

from __future__ import annotations

import pytest

from tenure.cluster.raft import snapshots
from tenure.cluster.raft.messages import PIECE, PIECE_ACK, decode
from tenure.cluster.storage import StorageDamaged
from tenure.cluster.storage import snapshots as snapshot_files
from tenure.cluster.storage.journal import Journal
from tests.cluster.raft.support_scenarios import elect_and_check, rules
from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import UNMODIFIED, Variant, commands, without
from tests.simulation.virtual.disk import Crash

pytestmark = pytest.mark.usefixtures("both_paths")


@pytest.fixture
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 40)


def s01_tail_under_a_snapshot(variant: Variant) -> World:
    """A former leader reconnects with entries that no other node has, and receives a snapshot."""
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    w.isolate("A")
    for i in range(3):
        w.propose("A", f"x{i}")
    w.elect("B", "C")
    for i in range(4):
        w.propose("B", f"y{i}")
    w.heartbeat("B", "C")
    w.compact("B")
    w.link("A", "B")
    for _ in range(6):
        w.tick("B")
        w.deliver_all("B", "A")
        w.deliver_all("A", "B")
        w.work("A")
    return w


@pytest.mark.shows("s01", "I9")
def test_snapshot_does_not_commit_unverified_entries() -> None:
    correct = s01_tail_under_a_snapshot(UNMODIFIED)
    assert not correct.checker.violations
    assert commands(correct["A"].machine) == ["y0", "y1", "y2", "y3"]
    damaged = s01_tail_under_a_snapshot(without("commit_verified_only"))
    assert "StateMachineSafety" in rules(damaged.checker.violations)
    assert b"x1" in damaged.checker.acked, "the lost entry was acknowledged to its client"


def s04_snapshot_twice(variant: Variant) -> list[tuple[str, str]]:
    """The same snapshot arrives a second time, after entries that follow it were acknowledged."""
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    w.isolate("B")
    for i in range(4):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "C")
    w.compact("A")
    w.link("A", "B")
    stale: list[bytes] = []
    for _ in range(6):
        queue = w["A"].net.links["B"].queues["A"]
        stale += [payload for payload in queue if decode(payload)[0] == PIECE]
        w.deliver_all("A", "B")
        w.work("B")
        w.deliver_all("B", "A")
        w.tick("A")
    w.isolate("C")
    w.propose("A", "y0")
    w.heartbeat("A", "B")
    assert b"y0" in w.checker.acked
    for payload in stale:
        w.inject("A", "B", payload)
        w.work("B")
    w.kill("A")
    w.link("B", "C")
    return elect_and_check(w, "B", "C")


@pytest.mark.shows("s04", "I9")
def test_duplicate_snapshot_keeps_later_entries() -> None:
    assert s04_snapshot_twice(UNMODIFIED) == []
    assert s04_snapshot_twice(without("snapshot_keeps_log")) == []
    assert s04_snapshot_twice(without("current_connection_only")) == []
    assert rules(s04_snapshot_twice(without("current_connection_only", "snapshot_keeps_log"))) & {
        "AckedLost",
        "StateMachineSafety",
    }


def s05_transfer_is_broken_off(variant: Variant) -> World:
    """A snapshot transfer is interrupted halfway, and the next leader sends a different snapshot."""
    w = World("ABC", variant, tail_bytes=0)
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
    w.isolate("C")
    w.lose("A", "B")
    w.elect("B", "A")
    for i in range(5):
        w.propose("B", f"y{i}")
    w.heartbeat("B", "A")
    w.compact("B")
    w.link("B", "C")
    for _ in range(12):
        w.tick("B")
        w.deliver_all("B", "C")
        w.work("C")
        w.deliver_all("C", "B")
    return w


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.shows("s05", "I9")
def test_chunks_of_two_snapshots_are_never_mixed(caplog: pytest.LogCaptureFixture) -> None:
    correct = s05_transfer_is_broken_off(UNMODIFIED)
    assert not correct["C"].fatal
    assert not correct.checker.violations
    assert commands(correct["C"].machine) == commands(correct["B"].machine)
    assert "raft.snapshot_damaged" not in caplog.text
    mixed = s05_transfer_is_broken_off(without("chunk_order"))
    assert "raft.snapshot_damaged" in caplog.text, "the checksum is the only remaining safeguard"
    assert commands(mixed["C"].machine) == commands(mixed["B"].machine)
    loaded = s05_transfer_is_broken_off(without("chunk_order", "reject_bad_snapshot"))
    status = loaded["B"].raft.status()
    acknowledged = next(member for member in status.members if member.node_id == "C")
    assert acknowledged.match_index, "the leader assumes that C is up to date"
    assert commands(loaded["C"].machine) != commands(loaded["B"].machine)


@pytest.mark.usefixtures("small_pieces")
def test_snapshot_transfer_resumes_after_reconnect() -> None:
    w = World("ABC", tail_bytes=0)
    w.form("A")
    w.isolate("C")
    for i in range(40):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "B")
    w.compact("A")
    w.link("A", "C")
    while not w["C"].raft._receiver.received:
        w.deliver("A", "C") if w.pending("A", "C") else w.tick("A")
        w.deliver_all("C", "A")
    had = w["C"].raft._receiver.received
    w.link("A", "C")
    w.deliver_all("A", "C")
    w.deliver_all("C", "A")
    offsets = [message[8] for message in w.pending("A", "C") if message[0] == PIECE and message[9]]
    assert offsets[0] >= had
    for _ in range(20):
        w.deliver_all("A", "C")
        w.work("C")
        w.deliver_all("C", "A")
    assert commands(w["C"].machine) == commands(w["A"].machine)


def test_unloadable_snapshot_stops_follower() -> None:
    w = World("ABC", tail_bytes=0)
    w.form("A")
    w.isolate("C")
    w.propose("A", "x0")
    w.heartbeat("A", "B")
    w["A"].machine.freeze = lambda: lambda: b"\xc1"  # type: ignore[method-assign]
    w.compact("A")
    w.link("A", "C")
    for _ in range(4):
        w.deliver_all("A", "C")
        w.work("C")
        w.tick("A")
        if not w["C"].fatal:
            w.deliver_all("C", "A")
    assert len(w["C"].fatal) == 1
    assert "cannot load the Raft leader's snapshot" in w["C"].fatal[0]
    assert not [message for message in w.pending("C", "A") if message[0] not in (PIECE_ACK,)]


def s06_killed_between_snapshot_and_log(variant: Variant) -> list[tuple[str, str]]:
    """A node is killed after it saved a snapshot but before it compacted its log."""
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    w.isolate("C")
    for i in range(3):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "B")
    node = w["B"]
    node.raft._compaction.compact()
    for i in range(3):
        w.propose("A", f"y{i}")
    w.deliver_all("A", "B")
    w.deliver_all("B", "A")
    assert b"y2" in w.checker.acked
    while not any(name.startswith("snapshot-") and not name.endswith(".new") for name in node.drive.files()):
        node.env.do_disk_job()
    w.kill("B")
    w.kill("A")
    w.restart("B", "C")
    return elect_and_check(w, "B", "C")


@pytest.mark.shows("s06", "I9")
def test_entries_after_snapshot_survive_crash_before_compaction() -> None:
    assert s06_killed_between_snapshot_and_log(UNMODIFIED) == []
    assert "AckedLost" in rules(s06_killed_between_snapshot_and_log(without("startup_recovery")))


def s07_killed_inside_compaction() -> set[str]:
    """Kill a node at each disk call of a log compaction in turn, and return the violated rules."""
    damage: set[str] = set()
    call, finished = 1, False
    while not finished:
        w = World("ABC", tail_bytes=0)
        w.form("A")
        w.isolate("C")
        for i in range(3):
            w.propose("A", f"x{i}")
        w.heartbeat("A", "B")
        node = w["B"]
        node.raft._compaction.compact()
        for i in range(3):
            w.propose("A", f"y{i}")
        w.deliver_all("A", "B")
        w.deliver_all("B", "A")
        node.drive.crash_at = node.drive.calls + call
        try:
            w.work("B")
            node.storage.journal.flush()
            finished = True
        except Crash:
            call += 1
        node.drive.crash_at = 0
        w.kill("B")
        w.kill("A")
        w.restart("B", "C")
        damage |= rules(elect_and_check(w, "B", "C"))
    assert call > 5
    return damage


@pytest.mark.shows("s07", "I9")
def test_log_compaction_is_atomic(monkeypatch: pytest.MonkeyPatch) -> None:
    assert s07_killed_inside_compaction() == set()

    def one_by_one(journal: Journal, pos: int) -> None:
        """Compact as pysyncobj does, by clearing the journal and then appending the remaining entries."""
        kept = journal[pos:]
        journal.clear()
        for entry in kept:
            journal.flush()
            journal.add(*entry)

    monkeypatch.setattr(Journal, "deleteEntriesTo", one_by_one)
    assert "AckedLost" in s07_killed_inside_compaction()


def s12_unreadable_snapshot(variant: Variant) -> World:
    """The snapshot on disk is undamaged, but the state machine cannot read it."""
    w = World("ABC", variant, tail_bytes=0)
    w.form("A")
    for i in range(3):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "BC")
    w["B"].machine.freeze = lambda: lambda: b"\xc1"  # type: ignore[method-assign]
    w.compact("B")
    w.kill("B")
    w.restart("B", "AC")
    return w


@pytest.mark.shows("s12", "I9")
def test_node_does_not_start_from_unreadable_snapshot() -> None:
    with pytest.raises(StorageDamaged, match="snapshot of index"):
        s12_unreadable_snapshot(UNMODIFIED)
    w = s12_unreadable_snapshot(without("startup_recovery"))
    w.heartbeat("A", "BC")
    w.elect("B", "AC")
    assert commands(w["B"].machine) == [], "B leads with an empty state"


@pytest.mark.shows("E8")
def test_error_names_truncated_snapshot_file() -> None:
    w = World("ABC", tail_bytes=0)
    w.form("A")
    w.propose("A", "x0")
    w.heartbeat("A", "BC")
    w.compact("B")
    w.kill("B")
    drive = w["B"].drive
    name = next(name for name in drive.files() if name.startswith("snapshot-"))
    drive.set_file(name, drive.files()[name][:-3])
    with pytest.raises(StorageDamaged, match=name):
        w.restart("B")


def test_oversized_snapshot_is_not_buffered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "SNAPSHOT_MAX_BYTES", 10)
    w = World("ABC", tail_bytes=0)
    w.form("A")
    w.isolate("C")
    for i in range(3):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "B")
    w.compact("A")
    w.link("A", "C")
    w.heartbeat("A", "C", 5)
    assert not w["C"].raft._receiver.received
    assert commands(w["C"].machine) == []


def behind_a_snapshot(w: World) -> None:
    """Set up a group in which C is connected and needs entries that A has already compacted."""
    w.form("A")
    w.isolate("C")
    w.propose("A", "x0")
    w.heartbeat("A", "B")
    w.compact("A")
    w.link("A", "C")
    w.deliver_all("A", "C")
    w.deliver_all("C", "A")


def test_heartbeats_continue_while_snapshot_is_read() -> None:
    w = World("ABC", tail_bytes=0)
    behind_a_snapshot(w)
    jobs = list(w["A"].env.disk_jobs)
    assert jobs, "the snapshot is read on the disk thread"
    w["A"].env.disk_jobs.clear()
    config = w["A"].raft._runtime.config
    for _ in range(5):
        w.now += config.heartbeat_s
        w["A"].env.fire_due()
        assert w["A"].raft._leader.next_heartbeat > w.now
        w.deliver_all("A", "C")
        assert w["C"].raft._elections.heard_at == w.now
        w.deliver_all("C", "A")
    w["A"].env.disk_jobs.extend(jobs)
    w.work("A")
    w.heartbeat("A", "BC", 4)
    assert commands(w["C"].machine) == ["x0"]


def test_read_of_deleted_snapshot_is_retried() -> None:
    w = World("ABC", tail_bytes=0)
    behind_a_snapshot(w)
    drive = w["A"].drive
    drive.faults = {drive.calls + 1: FileNotFoundError(2, "No such file or directory")}
    w.work("A")
    assert not w["A"].fatal
    w.heartbeat("A", "BC", 4)
    assert commands(w["C"].machine) == ["x0"]


def test_corrupted_outgoing_snapshot_stops_leader() -> None:
    w = World("ABC", tail_bytes=0)
    behind_a_snapshot(w)
    drive = w["A"].drive
    name = next(name for name in drive.files() if name.startswith("snapshot-"))
    drive.set_file(name, drive.files()[name][:-1] + b"?")
    w.work("A")
    assert len(w["A"].fatal) == 1
    assert name in w["A"].fatal[0]


@pytest.fixture
def first_block_sent(monkeypatch: pytest.MonkeyPatch) -> World:
    """A group in which C has received one block of A's snapshot, and A is about to read the next."""
    monkeypatch.setattr(snapshot_files, "BLOCK_BYTES", 7)
    w = World("ABC", tail_bytes=0)
    behind_a_snapshot(w)
    w.work("A")
    for _ in range(2):
        w.deliver_all("A", "C")
        w.deliver_all("C", "A")
    assert w["C"].raft._receiver.received == 7
    return w


def snapshots_of(w: World, name: str) -> dict[str, bytes]:
    return {file: data for file, data in w[name].drive.files().items() if file.startswith("snapshot-")}


def test_file_is_kept_until_it_has_been_sent(first_block_sent: World) -> None:
    w = first_block_sent
    sent = snapshots_of(w, "A")
    w.propose("A", "x1")
    w.heartbeat("A", "B")
    w.compact("A")
    assert len(snapshots_of(w, "A")) == 2
    w.heartbeat("A", "BC", 8)
    assert commands(w["C"].machine) == ["x0", "x1"]
    assert snapshots_of(w, "C") == sent
    assert snapshots_of(w, "A").keys().isdisjoint(sent)


def test_transfer_continues_after_a_block_could_not_be_read(
    first_block_sent: World, caplog: pytest.LogCaptureFixture
) -> None:
    w, drive = first_block_sent, first_block_sent["A"].drive
    drive.faults = {drive.calls + 1: OSError(24, "Too many open files")}
    w.work("A")
    assert "raft.snapshot_read_failed" in caplog.text
    w.heartbeat("A", "BC", 8)
    assert commands(w["C"].machine) == ["x0"]


def test_block_that_is_corrupted_during_a_transfer_stops_leader(first_block_sent: World) -> None:
    w = first_block_sent
    ((name, data),) = snapshots_of(w, "A").items()
    w["A"].drive.set_file(name, data[:-1] + bytes([data[-1] ^ 1]))
    w.work("A")
    assert len(w["A"].fatal) == 1
    assert name in w["A"].fatal[0]


@pytest.mark.shows("I9")
def test_log_is_kept_until_a_snapshot_can_be_written() -> None:
    w = World("ABC", tail_bytes=0, compact_bytes=500)
    w.form("A")
    node = w["A"]

    def commit_enough_for_a_snapshot() -> None:
        for _ in range(10):
            w.propose("A", f"{node.last:0100}")
            w.heartbeat("A", "BC")

    node.drive.failing = {"rename": OSError(5, "Input/output error")}
    commit_enough_for_a_snapshot()
    assert any(call.startswith("rename snapshot-") for call in node.drive.log)
    assert (node.raft._log.first, node.fatal) == (1, [])
    node.drive.failing = {}
    commit_enough_for_a_snapshot()
    assert node.raft._log.first > 1


@pytest.mark.shows("I9")
def test_follower_that_cannot_write_a_snapshot_stops_and_keeps_its_log() -> None:
    w = World("ABC", tail_bytes=0)
    behind_a_snapshot(w)
    last = w["C"].last
    w["C"].drive.failing = {"rename": OSError(5, "Input/output error")}
    w.heartbeat("A", "BC", 4)
    assert w["A"].raft._members.peers["C"].match <= last
    assert "cannot write the snapshot" in w["C"].fatal[0]
    w.kill("C")
    w["C"].drive.failing = {}
    w.restart("C", "A")
    assert w["C"].last == last
    w.heartbeat("A", "BC", 6)
    assert commands(w["C"].machine) == ["x0"]
