"""The interface of a Raft node: proposing, stopping, leadership transfer and limits."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tenure.cluster.raft import config, messages, raft_log
from tenure.core.limits import CLOCK_DRIFT
from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import UNMODIFIED, Variant, commands, without

# Proposing.


@pytest.mark.shows("s09")
def test_follower_does_not_propose_or_forward() -> None:
    w = World("ABC")
    w.form("A")
    assert w["B"].raft.propose(b"xx") is None
    assert not w.pending("B", "A"), "a follower must not forward requests, so no request can get two replies"
    with pytest.raises(RuntimeError, match="propose"):
        w["B"].raft._engine._applyCommand(b"xx", None)
    transport = w["B"].raft._engine._transport
    peer = w["B"].raft._members.peers["A"].node
    for kind in ("apply_command", "apply_command_response", "append_entries", "next_node_idx"):
        assert not transport.send(peer, {"type": kind, "command": b"xx", "request_id": 1, "term": 1})
    assert not w.pending("B", "A")


@pytest.mark.parametrize(
    "payload", [b"", b"\xc1", b"\x01", b"\x90", b"\x91\xa1x", b"\x92\x63\x01", b"\x80", b"\x93\x01\x01\x01"]
)
def test_malformed_message_is_ignored(payload: bytes) -> None:
    w = World("ABC")
    w.form("A")
    w.inject("A", "B", payload)
    assert not w["B"].fatal
    w.propose("A", "x0")
    w.heartbeat("A", "BC")
    assert commands(w["B"].machine) == ["x0"]


def test_message_with_wrong_field_type_is_ignored() -> None:
    w = World("ABC")
    w.form("A")
    whole: list[list[Any]] = [
        [messages.APPEND, 1, 1e9, 2, 1, 2, [[1, b"xx"]]],
        [messages.ACK, 1, 1e9, 2, True, True],
        [messages.PIECE, 1, 1e9, 2, 9, 1, 5, 5, 0, b"abc"],
        [messages.REQUEST_VOTE, 9, 9, 9, True],
    ]
    for message in whole:
        for at in range(1, len(message)):
            for wrong in (None, "x", [1], -1.5, b"x", {"a": 1}):
                if type(wrong) is not type(message[at]):
                    w.inject("A", "B", messages.encode(*message[:at], wrong, *message[at + 1 :]))
    w.inject("A", "B", messages.encode(messages.APPEND, 1, 1e9, 2, 1, 2, [[1, "text"]]))
    assert not w["B"].fatal
    assert w["B"].raft.term == 1
    assert w["B"].last == w["A"].last


@pytest.mark.parametrize("command", [b"", b"x", b"\xff\xff", bytes(config.ENTRY_MAX_BYTES + 1)])
def test_invalid_command_is_rejected(command: bytes) -> None:
    w = World("ABC")
    w.form("A")
    last = w["A"].last
    with pytest.raises(ValueError, match="command"):
        w["A"].raft.propose(command)
    assert w["A"].last == last


def test_largest_command_is_replicated() -> None:
    w = World("ABC")
    World.segment_bytes, before = 1 << 23, World.segment_bytes
    try:
        w.form("A")
        index = w["A"].raft.propose(b"xx" + bytes(config.ENTRY_MAX_BYTES - 2))
        w.heartbeat("A", "BC")
        assert w["C"].raft._log.applied_index == index
    finally:
        World.segment_bytes = before


def test_state_machine_can_propose_while_applying() -> None:
    w = World("ABC")
    w.form("A")
    machine = w["A"].machine
    apply, chain = machine.apply, [b"x1", b"x2", b"x3"]

    def apply_and_propose(index: int, term: int, command: bytes) -> None:
        apply(index, term, command)
        if chain:
            w["A"].raft.propose(chain.pop(0))

    machine.apply = apply_and_propose  # type: ignore[method-assign]
    w.propose("A", "x0")
    w.heartbeat("A", "BC", 6)
    assert commands(w["B"].machine) == ["x0", "x1", "x2", "x3"]
    assert not w.checker.violations


# Stopping.


def s17_command_that_fails(variant: Variant) -> World:
    w = World("ABC", variant)
    w.form("A")
    w.propose("A", "boom")
    w.propose("A", "x0")
    w.heartbeat("A", "BC", 4)
    return w


@pytest.mark.shows("s17")
def test_failing_command_stops_node_without_retry() -> None:
    whole = s17_command_that_fails(UNMODIFIED)
    assert len(whole["A"].fatal) == 1
    assert "cannot apply the command" in whole["A"].fatal[0]
    assert whole["A"].machine.tried == [b"boom"]
    assert not whole["A"].raft.is_leader
    assert whole["A"].raft.propose(b"x1") is None
    assert whole["A"].machine.roles[-1][0] is False, "the state machine is notified of the loss of leadership"
    damaged = s17_command_that_fails(without("stop_on_apply_error"))
    for i in range(1, 4):
        damaged.propose("A", f"x{i}")
        damaged.heartbeat("A", "BC")
    assert damaged["A"].machine.tried.count(b"boom") > 3
    assert commands(damaged["A"].machine) == []


def test_unexpected_error_stops_node_with_message() -> None:
    w = World("ABC")
    w.form("A")
    w["B"].raft._handlers[messages.APPEND] = lambda peer, message: 1 / 0  # type: ignore[assignment]
    w.tick("A")
    w.deliver_all("A", "B")
    assert w["B"].fatal == ["unexpected error: ZeroDivisionError: division by zero"]
    w.lose("B", "A")
    w.tick("A")
    w.deliver_all("A", "B")
    assert not w.pending("B", "A"), "a stopped node sends nothing"


@pytest.mark.shows("E7")
def test_full_disk_stops_node() -> None:
    w = World("ABC")
    w.form("A")
    drive = w["A"].drive
    drive.capacity_bytes = 0
    drive.faults = {call: OSError(28, "No space left on device") for call in range(drive.calls + 1, drive.calls + 50)}
    assert w["A"].raft.propose(b"x0") is not None, "the entry was already sent, so it must not be reported as failed"
    w["A"].env.run_soon()
    assert len(w["A"].fatal) == 1
    assert "No space left" in w["A"].fatal[0]
    assert w["A"].machine.roles[-1][0] is False
    w.deliver_all("A", "B")
    w.kill("A")
    w.elect("B", "C")
    w.propose("B", "x1")
    w.heartbeat("B", "C")
    assert commands(w["C"].machine) == ["x0", "x1"]
    assert not w.checker.violations


@pytest.mark.shows("E7")
def test_full_disk_stops_candidate_with_message() -> None:
    w = World("ABC")
    w.form("A")
    drive = w["B"].drive
    drive.faults = {call: OSError(28, "No space left on device") for call in range(drive.calls + 1, drive.calls + 50)}
    w.lose("A", "B")
    with pytest.raises(AssertionError, match="B was not elected"):
        w.elect("B", "C")
    assert w["B"].fatal == ["disk I/O failed on this node: [Errno 28] No space left on device"]


def test_closed_node_sends_and_applies_nothing() -> None:
    w = World("ABC")
    w.form("A")
    w["B"].raft.close()
    w.propose("A", "x0")
    w.deliver_all("A", "B")
    w.tick("B", 5.0)
    assert not w.pending("B", "A")
    assert w["B"].machine.commands == []
    assert not w["B"].fatal


# Slow followers.


def test_appends_to_unresponsive_follower_are_bounded() -> None:
    w = World("ABC")
    w.form("A")
    for i in range(200):
        w.propose("A", f"x{i}")
        w.deliver_all("A", "B")
        w.deliver_all("B", "A")
    assert len(w.pending("A", "C")) <= config.APPENDS_IN_FLIGHT_MAX + 2
    assert len(w.checker.acked) == 200
    for _ in range(40):
        w.deliver_all("A", "C")
        w.deliver_all("C", "A")
    assert w["C"].last == w["A"].last, "the missed entries are sent in larger batches once C replies"


def test_append_size_is_bounded() -> None:
    w = World("ABC")
    w.form("A")
    w.isolate("C")
    for _ in range(8):
        w["A"].raft.propose(bytes(300_000))
    w.deliver_all("A", "B")
    w.deliver_all("B", "A")
    w.link("A", "C")
    sizes = [
        sum(len(command) for _, command in message[6])
        for message in w.pending("A", "C")
        if message[0] == messages.APPEND
    ]
    assert sizes
    assert max(sizes) <= config.APPEND_MAX_BYTES + 300_000


@pytest.mark.shows("E7")
def test_leader_with_hanging_disk_does_not_count_itself_or_queue_syncs() -> None:
    World.durability, before = "fsync", World.durability
    try:
        w = World("ABC")
        for name in "ABC":
            w.work(name)
        w.elect("A", "BC")
        for name in "ABC":
            w.work(name)
        for i in range(50):
            w.propose("A", f"x{i}")
            for follower in "BC":
                w.deliver_all("A", follower)
                w.work(follower)
                w.deliver_all(follower, "A")
        assert len(w["A"].env.disk_jobs) <= 2
        assert len(w.checker.acked) == 50, "two of three have it on disk"
        w.isolate("C")
        w.propose("A", "y0")
        w.deliver_all("A", "B")
        w.work("B")
        w.deliver_all("B", "A")
        assert b"y0" not in w.checker.acked
        w.work("A")
        assert b"y0" in w.checker.acked
    finally:
        World.durability = before


@pytest.mark.shows("I9")
def test_follower_acknowledges_only_durable_entries() -> None:
    World.durability, before = "fsync", World.durability
    try:
        w = World("ABC")
        for name in "ABC":
            w.work(name)
        w.elect("A", "BC")
        w.work("B")
        w.deliver_all("B", "A")
        w.propose("A", "x0")
        w.deliver_all("A", "B")
        assert not w.pending("B", "A")
        w.tick("A")
        w.deliver_all("A", "B")
        (answer,) = w.pending("B", "A")
        assert answer[3] == w["B"].last - 1, "the reply to a heartbeat covers only durable entries"
        w.work("B")
        assert w.pending("B", "A")[-1][3] == w["B"].last
    finally:
        World.durability = before


# Transferring leadership.


def test_leadership_is_transferred_to_named_member() -> None:
    w = World("ABC")
    w.form("A")
    w.propose("A", "x0")
    assert w["A"].raft._transfer.start("C")
    assert w["A"].raft.propose(b"x1") is None, "proposals are rejected during a transfer"
    assert not w["A"].raft._transfer.start("B"), "only one transfer may run at a time"
    for _ in range(4):
        for one, other in ("AC", "CA", "AB", "BA", "CB", "BC"):
            w.deliver_all(one, other)
    assert w["C"].raft.is_leader
    assert not w["A"].raft.is_leader
    w.propose("C", "x2")
    w.heartbeat("C", "AB")
    assert commands(w["B"].machine) == ["x0", "x2"]
    assert not w.checker.violations


def test_failed_transfer_resumes_proposals_without_fresh_majority() -> None:
    w = World("ABC")
    w.form("A")
    w.heartbeat("A", "BC")
    assert w["A"].raft.has_fresh_majority()
    assert not w["A"].raft._transfer.start("D")
    assert not w["B"].raft._transfer.start(None)
    assert w["A"].raft._transfer.start("C")
    w.lose("A", "C")
    for _ in range(12):
        w.tick("A")
        w.deliver_all("A", "B")
        w.deliver_all("B", "A")
    assert w["A"].raft.is_leader
    w.propose("A", "x0")
    w.heartbeat("A", "BC")
    assert b"x0" in w.checker.acked
    assert not w["A"].raft.has_fresh_majority(), "the target could still campaign and win at any time"


def test_status_reports_members_and_lag() -> None:
    w = World("ABC")
    w.form("A")
    w.heartbeat("A", "BC")
    w.isolate("C")
    w.propose("A", "x0")
    w.heartbeat("A", "B")
    status = w["A"].raft.status()
    assert (status.role, status.leader, status.has_quorum) == ("leader", "A", True)
    assert [(m.node_id, m.lag, m.connected) for m in status.members] == [
        ("A", 0, True),
        ("B", 0, True),
        ("C", 1, False),
    ]
    assert w["B"].raft.status().members[0].lag is None
    assert w["B"].raft.status().commit_index == status.commit_index


def test_status_reports_whether_node_caught_up_since_start() -> None:
    w = World("ABC")
    assert not w["A"].raft.status().caught_up
    w.form("A")
    w.propose("A", "x0")
    w.heartbeat("A", "BC")
    assert all(w[name].raft.status().caught_up for name in "ABC")
    for name in "ABC":
        w.kill(name)
    for name in "ABC":
        w.restart(name)
    assert not w["B"].raft.status().caught_up, "x0 is in the log but not known to be committed"
    w.link("A", "B")
    w.elect("A", "B", silent_once_elected=True)
    w.deliver_all("A", "B")
    assert not w["B"].raft.status().caught_up, "the new leader has not committed an entry yet either"
    w.heartbeat("A", "B")
    assert all(w[name].raft.status().caught_up for name in "AB")
    w.isolate("B")
    assert w["B"].raft.status().caught_up, "the flag stays set even if the node lags later"


def test_long_log_is_applied_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft_log, "APPLY_SLICE_BYTES", 100)
    w = World("ABC")
    w.form("A")
    w.isolate("B")
    for _ in range(10):
        w["A"].raft.propose(bytes(50))
    raft, last = w["A"].raft, w["A"].last
    w.deliver_all("A", "C")
    w["A"].net.on_frame("C", messages.encode(*w.pending("C", "A")[-1]))
    assert raft._log.commit_index == last
    assert raft._log.applied_index < last, "the event loop must run between slices"
    for _ in range(6):
        w["A"].env.turn()
    assert raft._log.applied_index == last
    assert len(w["A"].machine.commands) == 10


def test_fresh_majority_expires_after_shortest_member_timeout() -> None:
    w = World("ABC")
    w["C"].raft._runtime.config = replace(w["C"].raft._runtime.config, election_min_s=0.25)
    w.link("A", "C")
    w.form("A")
    w.propose("A", "x0")
    sent = w.now
    for name in "BC":
        w.deliver_all("A", name)
        w.deliver_all(name, "A")
    w.now = sent + 0.25 * (1 - CLOCK_DRIFT) - 0.001
    assert w["A"].raft.has_fresh_majority()
    w.now = sent + 0.25
    assert not w["A"].raft.has_fresh_majority()


def test_long_pause_is_logged_although_the_timer_before_it_was_late_too(caplog: pytest.LogCaptureFixture) -> None:
    w = World()
    w.form("A")
    w.heartbeat("A", "BC")
    w.heartbeat("A", "BC")
    caplog.clear()
    w.tick("A", 0.15)
    assert "raft.stalled" not in caplog.text
    w.tick("A", 2.0)
    assert "raft.stalled node=A" in caplog.text
