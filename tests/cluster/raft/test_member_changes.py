"""Adding and removing members, and the outcomes that are reported to the operator."""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest

from tenure.cluster.raft.formats import MemberList, encode_member_list
from tenure.cluster.raft.member_changes import CAUGHT_UP_ENTRIES, CONNECT_S
from tenure.cluster.raft.messages import PRE_GRANT, PRE_VOTE, VOTE
from tests.cluster.raft.member_requests import PendingOutcome, change, exchange, formed_group, members, start_adding
from tests.simulation.raft.lab import ELECTION_TIMEOUT_S, World
from tests.simulation.raft.variants import commands
from tests.simulation.virtual.stepped import START_S

pytestmark = pytest.mark.quick

# Adding and removing.


@pytest.mark.shows("E11")
def test_added_node_learns_members_and_counts_toward_quorum() -> None:
    w = formed_group()
    w.add_node("D", "B")
    change(w, "A", "add", "D")
    assert not w.can_connect("D", "B"), "a node is rejected until it is added"
    assert w.can_connect("A", "D"), "D accepts the leader, although it is configured only with B"
    start_adding(w, "A", "D", "B", "BC")
    exchange(w, "A", "BCD")
    assert members(w, "D") == members(w, "B") == "ABCD"
    for name in "BC":
        assert w.can_connect("D", name)
        w.link("D", name)
    w.isolate("C")
    w.propose("A", "y0")
    exchange(w, "A", "D")
    assert b"y0" not in w.checker.acked, "two of four is not a majority"
    exchange(w, "A", "BD")
    assert b"y0" in w.checker.acked
    assert not w.checker.violations


@pytest.mark.shows("E11")
def test_single_node_group_grows_and_shrinks() -> None:
    w = World("A", single=True)
    w.tick("A", 0.001)
    w.propose("A", "x0")
    w.config.clear()
    w["A"].configured_peers = ()
    result = start_adding(w, "A", "B", "A", "")
    exchange(w, "A", "B")
    assert result.kind == "done"
    w.propose("A", "x1")
    assert b"x1" not in w.checker.acked, "one of two is not a majority"
    exchange(w, "A", "B")
    assert b"x1" in w.checker.acked
    w.kill("A")
    w.restart("A")
    w.tick("A", 1.0)
    assert not w["A"].raft.is_leader, "the node is one of two members, despite --single"
    w.link("A", "B")
    w.elect("A", "B")
    exchange(w, "A", "B")
    assert change(w, "A", "remove", "B").kind == "done", "the remaining member is a majority by itself"
    exchange(w, "A", "B")
    assert "was removed from its Raft group (the members are now A)" in w["B"].fatal[0]
    w.isolate("B")
    w.propose("A", "x2")
    w["A"].env.run_soon()
    assert b"x2" in w.checker.acked
    assert commands(w["A"].machine) == ["x0", "x1", "x2"]


@pytest.mark.shows("E11")
def test_reconnecting_new_node_causes_one_log_scan() -> None:
    w = formed_group()
    w.add_node("D", "ABC")
    result = change(w, "A", "add", "D")
    w.link("A", "D")
    while not w["D"].raft._members.joined:
        w.deliver_all("D", "A")
        exchange(w, "A", "BC", 1)
        w.deliver_all("A", "D")
    scans: list[int] = []
    original = w["A"].raft._members.lists_in_log

    def counted(after: int) -> list[MemberList]:
        scans.append(after)
        return original(after)

    w["A"].raft._members.lists_in_log = counted  # type: ignore[method-assign]
    w.link("A", "D")
    exchange(w, "A", "BC", 20)
    assert result.kind == "open", "D has joined, but its replies are still in flight"
    assert len(scans) == 1, "the log may be long, so it must not be scanned for each reply"
    exchange(w, "A", "BCD")
    assert result.kind == "done"
    assert len(scans) == 2, "the log is scanned once more before D is added"


def add_with_latency(latency_s: float) -> PendingOutcome:
    """Try to add a node with a one-way latency of `latency_s` to a group that commits 250 commands per second."""
    w = formed_group()
    w.add_node("D", "ABC")
    result = change(w, "A", "add", "D")
    w.link("A", "D")
    in_flight: deque[tuple[float, str, str, bytes]] = deque()
    while not result and w.now < START_S + 8.0:
        w.propose("A", f"y{w.now}")
        w.tick("A", 0.004)
        for near in "BC":
            w.deliver_all("A", near)
            w.deliver_all(near, "A")
        for sender, receiver in ("AD", "DA"):
            queue = w[sender].net.links[receiver].queues[sender]
            while queue:
                in_flight.append((w.now + latency_s, sender, receiver, queue.popleft()))
        while in_flight and in_flight[0][0] <= w.now:
            w.inject(*in_flight.popleft()[1:])
    assert w["D"].raft._members.joined, "D has reached its admission index"
    assert w["A"].last - w["A"].raft._members.peers["D"].match > CAUGHT_UP_ENTRIES, (
        "this many entries are always in flight"
    )
    return result


@pytest.mark.shows("E11")
def test_high_latency_node_is_added_to_busy_group() -> None:
    assert add_with_latency(latency_s=0.15).kind == "done"
    assert add_with_latency(latency_s=0.35).kind == "open", "the node lags by more than an election timeout"


def test_removed_node_stops_and_peers_drop_it() -> None:
    w = formed_group()
    result = change(w, "A", "remove", "C")
    exchange(w, "A", "BC")
    assert result.kind == "done"
    assert w["C"].fatal
    assert "node C was removed from its Raft group (the members are now A, B)" in w["C"].fatal[0]
    w.kill("C")
    w["A"].env.run_soon()
    assert sorted(w["A"].net.known) == ["B"]
    assert sorted(w["B"].net.known) == ["A"]


def test_node_unaware_of_its_removal_is_not_added() -> None:
    w = formed_group()
    assert change(w, "A", "remove", "C").kind == "open"
    exchange(w, "A", "B", 1)
    w.deliver_all("B", "A")
    assert members(w, "A") == "AB"
    again = change(w, "A", "add", "C")
    assert again[0].text == "C was only just removed and may not have stopped yet"
    assert again[0].again
    exchange(w, "A", "BC")
    assert w["C"].fatal, "C stops when it learns of its removal"
    assert members(w, "A") == "AB"


def test_votes_from_non_members_are_ignored() -> None:
    w = formed_group()
    start_adding(w, "A", "D", "ABC", "BC")
    w.isolate("D")
    w["B"].raft._members.set_other("D", "guest")
    w["B"].raft._elections.campaign(forced=True)
    term = w["B"].raft.term
    b = w["B"].raft
    elections, d = b._elections, b._members.peers["D"]
    b._runtime.guard(elections.on_vote, d, [VOTE, term])
    b._runtime.guard(elections.on_pre_grant, d, [PRE_GRANT, term, elections._round])
    assert not w["B"].raft.is_leader


def test_lagging_node_accepts_unknown_member_as_leader() -> None:
    w = formed_group("ABC")
    w.isolate("C")
    result = start_adding(w, "A", "D", "ABC", "B")
    exchange(w, "A", "BD")
    w.link("D", "B")
    assert result.kind == "done"
    assert members(w, "C") == "ABC"
    w.kill("A")
    assert w.can_connect("D", "C")
    w.link("D", "C")
    w.elect("D", "BC")
    exchange(w, "D", "BC")
    assert members(w, "C") == "ABCD"
    assert not w.checker.violations


def test_non_member_is_rejected() -> None:
    w = formed_group()
    other = World("XY")
    other.form("X")
    hello = other["X"].hello()
    code, text = w["A"].raft.rejection_reason(hello) or ("", "")
    assert code == "member"
    assert "X is not a member" in text


# Outcomes reported to the operator.


def test_rejected_changes_give_a_reason() -> None:
    w = formed_group()
    answers = {
        ("add", "B"): "B is already a member",
        ("remove", "X"): "X is not a member",
    }
    for (operation, name), text in answers.items():
        outcome = change(w, "A", operation, name)[0]
        assert (outcome.kind, outcome.text, outcome.again) == ("refused", text, False)
    one = World("A", single=True)
    one.tick("A", 0.001)
    assert change(one, "A", "remove", "A")[0].text == "A is the last member"
    assert change(w, "B", "add", "D").kind == "unsure", "only the leader can decide"


def test_concurrent_change_is_rejected_but_retry_is_accepted() -> None:
    w = formed_group()
    first = change(w, "A", "add", "D", b"1")
    second = change(w, "A", "remove", "C", b"2")
    assert second[0].text == "another change is in progress: D is being added"
    assert second[0].again
    again = change(w, "A", "add", "D", b"1")
    assert first.kind == "unsure"
    assert again.kind == "open"
    w.tick("A", CONNECT_S)
    # By now the leader has either lost its majority or reported that D is unreachable.
    assert again.kind in ("refused", "unsure")


def test_unreachable_new_node_is_reported() -> None:
    w = formed_group()
    result = change(w, "A", "add", "D")
    for _ in range(130):
        exchange(w, "A", "BC", 2)
    assert result[0].text == "D could not be reached within 10 s"
    assert "--peers A,B,C" in result[0].hint
    assert sorted(w["A"].net.known) == ["B", "C"]


def test_new_node_dying_during_catch_up_does_not_block_changes() -> None:
    w = formed_group()
    w.add_node("D", "A")
    result = change(w, "A", "add", "D")
    w.link("A", "D")
    for _ in range(5):
        exchange(w, "A", "BC", 60)
    assert result.kind == "open", "D is slow but still connected"
    w.kill("D")
    for _ in range(int(CONNECT_S / 2)):
        exchange(w, "A", "BC", 60)
    assert result.kind == "refused"
    assert "D could not be reached" in result[0].text
    assert change(w, "A", "remove", "C").kind == "open", "the next change can start"


def test_removal_that_would_lose_quorum_is_rejected() -> None:
    w = formed_group()
    w.kill("C")
    for _ in range(12):
        exchange(w, "A", "B", 2)
    outcome = change(w, "A", "remove", "B")[0]
    assert outcome.kind == "refused"
    assert "is available: no response from C" in outcome.text
    assert change(w, "A", "remove", "C").kind == "open"
    exchange(w, "A", "B")
    assert members(w, "B") == "AB"


def test_removal_does_not_count_on_a_voter_that_has_been_silent_for_one_election_timeout() -> None:
    w = formed_group()
    w.kill("C")
    until = w.now + 1.1 * ELECTION_TIMEOUT_S
    while w.now < until:
        exchange(w, "A", "B", 1)
    assert change(w, "A", "remove", "B").kind == "refused"


def test_retry_of_completed_change_succeeds() -> None:
    w = formed_group()
    change(w, "A", "remove", "C", b"1")
    exchange(w, "A", "BC")
    assert change(w, "A", "remove", "C", b"1").kind == "done"
    assert change(w, "A", "remove", "C", b"2")[0].text == "C is not a member"


def test_leader_transfers_leadership_before_its_removal() -> None:
    w = formed_group()
    result = change(w, "A", "remove", "A", b"1")
    for _ in range(4):
        for other in "BC":
            w.deliver_all("A", other)
            w.deliver_all(other, "A")
        w.deliver_all("B", "C")
        w.deliver_all("C", "B")
    assert result.kind == "unsure", "the request must be retried on the next leader"
    leader = next(name for name in "BC" if w[name].raft.is_leader)
    other = "C" if leader == "B" else "B"
    exchange(w, leader, "A" + other)
    result = change(w, leader, "remove", "A", b"1")
    exchange(w, leader, "A" + other)
    assert result.kind == "done"
    assert w["A"].fatal
    assert not w.checker.violations


def test_leadership_transfer_reports_outcome() -> None:
    w = formed_group()
    result = PendingOutcome()
    w["A"].raft.transfer_leadership("X", result.append)
    assert result[0].text == "X is not a member"
    result = PendingOutcome()
    w["A"].raft.transfer_leadership("A", result.append)
    assert result.kind == "done", "A is already the leader"
    result = PendingOutcome()
    w["A"].raft.transfer_leadership("B", result.append)
    exchange(w, "A", "BC", 1)
    w.deliver_all("B", "C")
    w.deliver_all("C", "B")
    w.deliver_all("B", "A")
    assert result.kind == "done"
    assert w["B"].raft.is_leader


def test_malformed_membership_entry_stops_node() -> None:
    w = formed_group()
    entry = encode_member_list("AB")
    for bad in (b"\xff", b"\xff\x01", entry[:2] + b"\x02" + entry[3:], entry[:-1]):
        w = formed_group()
        leader: Any = w["A"].raft._leader
        w["A"].raft._runtime.guard(leader.append, bad)
        assert w["A"].fatal, bad


def test_pre_votes_are_sent_to_members_only() -> None:
    w = formed_group()
    w.add_node("D", "ABC")
    w["B"].raft._members.set_other("D", "guest")
    w.link("B", "D")
    w["B"].raft._elections.campaign()
    assert any(message[0] == PRE_VOTE for message in w.pending("B", "C"))
    assert not w.pending("B", "D")


# A node that becomes a member through a new member list starts an election when its leader goes silent.


def campaigns_without_leader(w: World, name: str, other: str) -> bool:
    """Return whether this node sends a pre-vote request after two seconds without a message from its leader."""
    for _ in range(40):
        w.now += 0.05
        w[name].env.fire_due()
    return any(message[0] == PRE_VOTE for message in w.pending(name, other))


def test_added_node_campaigns_when_leader_goes_silent() -> None:
    w = formed_group("ABC")
    start_adding(w, "A", "D", "ABC", "BC")
    w.deliver_all("A", "D")
    w.work("D")
    assert members(w, "D") == "ABCD"
    assert w.can_connect("D", "B")
    w.link("D", "B")
    assert campaigns_without_leader(w, "D", "B")


def test_node_campaigns_after_its_removal_is_rolled_back() -> None:
    w = formed_group("ABC")
    w.cut("A", "B")
    change(w, "A", "remove", "C")
    w.deliver_all("A", "C")
    assert members(w, "C") == "AB"
    assert not campaigns_without_leader(w, "C", "B"), "C is not a member according to its own log"
    w.kill("A")
    w.elect("B", "C")
    exchange(w, "B", "C")
    assert members(w, "C") == "ABC"
    assert campaigns_without_leader(w, "C", "B")


@pytest.mark.full
def test_change_can_be_cancelled_only_until_it_is_in_the_log() -> None:
    w = formed_group()
    waiting = change(w, "A", "add", "E")
    w["A"].raft.cancel_change("it takes too long")
    assert waiting.kind == "refused"
    appended = start_adding(w, "A", "D", "ABC", "BC")
    w["A"].raft.cancel_change("it takes too long")
    exchange(w, "A", "BCD")
    assert (appended.kind, members(w, "A")) == ("done", "ABCD")


@pytest.mark.full
def test_replaced_member_is_not_removed_while_the_majority_needs_it() -> None:
    """D is to replace C, but C has returned and B has failed."""
    w = formed_group()
    w.kill("B")
    exchange(w, "A", "C", 24)
    w.add_node("D", "ABC")
    result = PendingOutcome()
    w["A"].raft.change_members(True, "D", b"1", result.append, "C")
    w.link("A", "D")
    exchange(w, "A", "CD", 12)
    assert (result.kind, members(w, "A")) == ("done", "ABCD")
