"""pysyncobj loses or wrongly acknowledges entries (hazards s02, s03, s10 and s11 in docs/internals/raft.md).

The test delivers every message itself, in TCP order. Each scenario must pass on the unmodified node, and must fail when
the safeguards against its hazard are disabled.
"""

from __future__ import annotations

import pytest

from tenure.cluster.raft import config, leader
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.messages import ACK, APPEND
from tests.cluster.raft.support_scenarios import commit_and_check, rules
from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import UNMODIFIED, Variant, broken, without

pytestmark = pytest.mark.usefixtures("both_paths")


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit each append to two entries."""
    assert config.APPEND_MAX_ENTRIES > 2
    monkeypatch.setattr(leader, "APPEND_MAX_ENTRIES", 2)


def s02_pipelined_replies(variant: Variant) -> list[tuple[str, str]]:
    """The first of several pipelined replies moves the leader's next index back.

    The resent entries truncate the follower's log, and the later replies then commit the truncated entries.
    """
    w = World("ABC", variant)
    w.form("A")
    for i in range(4):
        w.propose("A", f"x{i}")
    w.deliver_all("A", "B")  # Four replies to the four appends are now in flight.
    first = w["A"].last - 3
    answers = w.pending("B", "A")
    assert [answer[3] for answer in answers if answer[0] == ACK] == [first, first + 1, first + 2, first + 3]
    w.deliver("B", "A")
    w.deliver_all("B", "A")
    resent = [message for message in w.pending("A", "B") if message[0] == APPEND and message[6]]
    if resent:
        w.deliver("A", "B")  # Deliver only the first batch, so that a truncated log ends there.
    assert b"x3" in w.checker.acked
    w.kill("A")
    w.elect("B", "C")
    return commit_and_check(w, "B", "C")


@pytest.mark.usefixtures("small_batches")
@pytest.mark.shows("s02", "I9")
def test_pipelined_entries_are_not_truncated() -> None:
    assert s02_pipelined_replies(UNMODIFIED) == []
    assert s02_pipelined_replies(without("keep_matching_entries")) == []
    assert s02_pipelined_replies(without("no_rewind")) == []
    damage = rules(s02_pipelined_replies(without("keep_matching_entries", "no_rewind")))
    assert "AckedLost" in damage


def s03_reply_from_earlier_term(variant: Variant) -> list[tuple[str, str]]:
    """Replies from term 1 arrive after their receiver has been re-elected in term 3."""
    w = World("ABCDE", variant)
    w.form("A")
    for i in range(4):
        w.propose("A", f"x{i}")
    w.deliver_all("A", "B")  # B has the entries, and its replies are in flight.
    for name in "CDE":
        w.lose("A", name)
    w.elect("C", "DE")
    for name in "BDE":
        w.lose("C", name)
    w.deliver_all("C", "A")
    w.deliver_all("A", "C")
    w.elect("A", "CD")
    for i in range(2):
        w.propose("A", f"y{i}")
    w.deliver_all("A", "D")
    w.deliver_all("D", "A")
    while w.pending("B", "A"):
        w.deliver("B", "A")
    w.kill("A")
    w.kill("D")
    w.elect("C", "BE")
    return commit_and_check(w, "C", "B", "E")


@pytest.mark.shows("s03", "I9")
def test_reply_from_earlier_term_is_ignored() -> None:
    assert s03_reply_from_earlier_term(UNMODIFIED) == []
    assert rules(s03_reply_from_earlier_term(without("response_term_check"))) >= {"AckedLost"}


def s10_two_connections(variant: Variant) -> list[tuple[str, str]]:
    """Messages from a replaced connection are delivered after newer messages."""
    w = World("ABC", variant)
    w.form("C")
    w.isolate("B")
    w.propose("C", "x0")
    stale = list(w["C"].net.links["A"].queues["C"])
    w.link("C", "A")
    for i in range(1, 4):
        w.propose("C", f"x{i}")
    w.heartbeat("C", "A")
    assert set(w.checker.acked) == {b"x0", b"x1", b"x2", b"x3"}
    for payload in stale:
        w.inject("C", "A", payload)
    w.kill("C")
    w.link("A", "B")
    try:
        w.elect("A", "B")
        leader, follower = "A", "B"
    except AssertionError:
        w.elect("B", "A")
        leader, follower = "B", "A"
    return commit_and_check(w, leader, follower)


@pytest.mark.shows("s10", "I9")
def test_messages_from_old_connection_are_ignored() -> None:
    assert s10_two_connections(UNMODIFIED) == []
    assert s10_two_connections(without("current_connection_only")) == []
    assert s10_two_connections(without("keep_matching_entries")) == []
    assert rules(s10_two_connections(without("current_connection_only", "keep_matching_entries"))) & {
        "AckedLost",
        "StateMachineSafety",
    }


def s11_conflict_and_many_batches(variant: Variant) -> int:
    """A follower's log ends with conflicting entries while several appends are in flight.

    Return the number of appends that it takes for the logs to match, up to ``STORM``.
    """
    w = World("ABC", variant)
    w.form("A")
    w.isolate("A")
    for i in range(8):
        w.propose("A", f"x{i}")
    w.elect("B", "C")
    for i in range(12):
        w.propose("B", f"y{i}")
    w.heartbeat("B", "C")
    w.elect("C", "B")
    for i in range(4):
        w.propose("C", f"w{i}")
    w.heartbeat("C", "B")
    w.link("A", "C")
    appends = 0
    while w["A"].last < w["C"].last and appends < STORM:
        queue = w["C"].net.links["A"].queues["C"]
        while queue and appends < STORM:
            w.deliver("C", "A")
            appends += 1
        w.deliver_all("A", "C")
    assert not w.checker.violations
    return appends


STORM = 500


@pytest.mark.usefixtures("small_batches")
@pytest.mark.shows("s11")
def test_conflicting_tail_is_resolved_quickly() -> None:
    assert s11_conflict_and_many_batches(UNMODIFIED) < 40
    assert s11_conflict_and_many_batches(without("conflict_backtracking")) == STORM


def test_rejection_of_append_from_earlier_term_is_ignored() -> None:
    """B, in term 2, rejects an append from term 1. The sender is elected in term 2 before the rejection arrives."""
    w = World("ABCDE")
    w.form("A")
    w.propose("A", "x0")
    w.heartbeat("A", "BCDE")
    w.tick("A")
    w.now += 0.7
    w["B"].raft._elections.campaign(forced=True)
    for name in "ACDE":
        w.lose("B", name)
    w.deliver_all("A", "B")  # B rejects the append from term 1.
    refusals = [message for message in w.pending("B", "A") if message[0] == ACK]
    assert refusals
    assert all(message[1] == 2 and not message[4] for message in refusals)
    w["A"].raft._elections.become_follower(1, "the test")
    w["A"].raft._elections.campaign(forced=True)
    for name in "CDE":
        w.deliver_all("A", name)
        w.deliver_all(name, "A")
    assert w["A"].raft.is_leader
    in_flight = w.pending("A", "B")
    w.deliver_all("B", "A")
    assert w.pending("A", "B") == in_flight, "the rejection must not cause a resend"
    w.heartbeat("A", "BCDE")
    assert not w["A"].fatal
    assert not w.checker.violations


def figure_8(variant: Variant) -> list[tuple[str, str]]:
    """Figure 8 of the Raft paper: an entry from an old term can be overwritten even though a majority has it."""
    w = World("ABCDE", variant)
    w.form("A")
    w.propose("A", "x0")  # Index 3, on A and B.
    w.deliver_all("A", "B")
    for name in "CDE":
        w.lose("A", name)
    w.kill("A")
    w.elect("E", "CD", silent_once_elected=True)  # Only E has the first entry of term 2, at index 3.
    w.propose("E", "y0")
    w.kill("E")
    w.restart("A", "BCD")
    w.now += 1.0
    w.elect("A", "BC", silent_once_elected=True)
    for name in "BC":  # Index 3 reaches A, B and C, but only A has the first entry of term 3.
        w.link("A", name)
        while w["A"].raft._members.peers[name].match < 3:
            w.deliver("A", name)
            w.deliver_all(name, "A")
        assert w[name].last == 3
    assert w["A"].raft.term > 2
    w.kill("A")
    w.restart("E", "BCD")
    w.now += 1.0
    w.elect("E", "BCD")
    return commit_and_check(w, "E", "B", "C", "D")


class CommitsOldTerms(Replication):
    """A deliberate bug: the leader commits any entry that a majority has, regardless of its term."""

    def _commit(self) -> None:
        log, members = self._log, self._members
        held = sorted(
            [peer.match for peer in members.followers if peer.voter] + [log.journal.durable_index], reverse=True
        )
        index = held[members.majority - 1] if len(held) >= members.majority else 0
        if self.leads and index > log.commit_index:
            log.commit_index = index
            log.apply()


@pytest.mark.shows("I9")
def test_old_term_entry_is_not_committed_by_counting_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "APPEND_MAX_ENTRIES", 1)
    monkeypatch.setattr(leader, "APPENDS_IN_FLIGHT_MAX", 1)
    assert figure_8(UNMODIFIED) == []
    assert rules(figure_8(broken(CommitsOldTerms))) & {"StateMachineSafety", "AckedLost", "LeaderCompleteness"}


@pytest.mark.shows("I9")
def test_acknowledgment_from_an_earlier_connection_commits_nothing() -> None:
    """The follower may have restarted without the entry since it sent the acknowledgment."""
    w = World("ABC")
    w.form("A")
    w.isolate("C")
    w.propose("A", "x0")
    w.deliver_all("A", "B")
    late = list(w["B"].net.links["A"].queues["B"])
    w.now += 0.01
    w.link("A", "B")
    for payload in late:
        w.inject("B", "A", payload)
    assert late
    assert b"x0" not in w.checker.acked
    w.heartbeat("A", "B")
    assert b"x0" in w.checker.acked
