"""Schedules in which pysyncobj loses entries or acknowledges them falsely: s02, s03, s10, s11.

The test delivers every message, in the order of a TCP connection. Each schedule runs with the whole node, and with the hazard let in:
then the damage must show.
"""

from __future__ import annotations

import pytest

from tenure.cluster.raft import config, leader
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.messages import ACK, APPEND
from tests.raft.lab import World
from tests.raft.variants import WHOLE, Variant, broken, without

pytestmark = pytest.mark.fast


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """At most two entries in an append."""
    assert config.APPEND_MAX_ENTRIES > 2
    monkeypatch.setattr(leader, "APPEND_MAX_ENTRIES", 2)


def lost(w: World, leader: str, *followers: str) -> list[tuple[str, str]]:
    """Have the new leader commit one more entry, and return all violations, also in its own state."""
    w.propose(leader, "zz")
    w.beat(leader, followers)
    assert b"zz" in w.checker.acked or w.checker.violations, "the new leader commits nothing"
    w.checker.check_kept(leader, w[leader].machine.commands)
    return [(rule, what) for rule, what in w.checker.violations]


def rules(violations: list[tuple[str, str]]) -> set[str]:
    return {rule for rule, _ in violations}


def s02_pipelined_answers(variant: Variant) -> list[tuple[str, str]]:
    """The first of several answers sets the next entry back. What is sent again cuts the follower's log, and later answers commit the
    entries that were cut."""
    w = World("ABC", variant)
    w.form("A")
    for i in range(4):
        w.propose("A", f"x{i}")
    w.flow("A", "B")  # Four appends, four answers in flight.
    first = w["A"].last - 3
    answers = w.pending("B", "A")
    assert [answer[3] for answer in answers if answer[0] == ACK] == [first, first + 1, first + 2, first + 3]
    w.deliver("B", "A")
    w.flow("B", "A")
    resent = [message for message in w.pending("A", "B") if message[0] == APPEND and message[6]]
    if resent:
        w.deliver("A", "B")  # Only the first batch: the log ends there.
    assert b"x3" in w.checker.acked
    w.kill("A")
    w.elect("B", "C")
    return lost(w, "B", "C")


@pytest.mark.usefixtures("small_batches")
@pytest.mark.shows("s02", "I9")
def test_entries_under_way_are_not_cut() -> None:
    assert s02_pipelined_answers(WHOLE) == []
    assert s02_pipelined_answers(without("trim")) == []
    assert s02_pipelined_answers(without("forward")) == []
    damage = rules(s02_pipelined_answers(without("trim", "forward")))
    assert "AckedLost" in damage


def s03_answer_of_an_earlier_reign(variant: Variant) -> list[tuple[str, str]]:
    """Answers from term 1 arrive when their receiver leads again in term 3."""
    w = World("ABCDE", variant)
    w.form("A")
    for i in range(4):
        w.propose("A", f"x{i}")
    w.flow("A", "B")  # B has them, and its answers are in flight.
    for name in "CDE":
        w.lose("A", name)
    w.elect("C", "DE")
    for name in "BDE":
        w.lose("C", name)
    w.flow("C", "A")
    w.flow("A", "C")
    w.elect("A", "CD")
    for i in range(2):
        w.propose("A", f"y{i}")
    w.flow("A", "D")
    w.flow("D", "A")
    while w.pending("B", "A"):
        w.deliver("B", "A")
    w.kill("A")
    w.kill("D")
    w.elect("C", "BE")
    return lost(w, "C", "B", "E")


@pytest.mark.shows("s03", "I9")
def test_an_answer_counts_in_its_own_term() -> None:
    assert s03_answer_of_an_earlier_reign(WHOLE) == []
    assert rules(s03_answer_of_an_earlier_reign(without("ackterm"))) >= {"AckedLost"}


def s10_two_connections(variant: Variant) -> list[tuple[str, str]]:
    """Messages of an abandoned connection are read after newer ones."""
    w = World("ABC", variant)
    w.form("C")
    w.isolate("B")
    w.propose("C", "x0")
    stale = list(w["C"].net.links["A"].queues["C"])
    w.link("C", "A")
    for i in range(1, 4):
        w.propose("C", f"x{i}")
    w.beat("C", "A")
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
    return lost(w, leader, follower)


@pytest.mark.shows("s10", "I9")
def test_an_old_connection_changes_nothing() -> None:
    assert s10_two_connections(WHOLE) == []
    assert s10_two_connections(without("oneconn")) == []
    assert s10_two_connections(without("trim")) == []
    assert rules(s10_two_connections(without("oneconn", "trim"))) & {
        "AckedLost",
        "StateMachineSafety",
    }


def s11_conflict_and_many_batches(variant: Variant) -> int:
    """A follower's last entries conflict, and several appends are in flight. Returns the appends until they agree, at most ``STORM``."""
    w = World("ABC", variant)
    w.form("A")
    w.isolate("A")
    for i in range(8):
        w.propose("A", f"x{i}")
    w.elect("B", "C")
    for i in range(12):
        w.propose("B", f"y{i}")
    w.beat("B", "C")
    w.elect("C", "B")
    for i in range(4):
        w.propose("C", f"w{i}")
    w.beat("C", "B")
    w.link("A", "C")
    appends = 0
    while w["A"].last < w["C"].last and appends < STORM:
        queue = w["C"].net.links["A"].queues["C"]
        while queue and appends < STORM:
            w.deliver("C", "A")
            appends += 1
        w.flow("A", "C")
    assert not w.checker.violations
    return appends


STORM = 500


@pytest.mark.usefixtures("small_batches")
@pytest.mark.shows("s11")
def test_a_conflicting_tail_is_resolved_at_once() -> None:
    assert s11_conflict_and_many_batches(WHOLE) < 40
    assert s11_conflict_and_many_batches(without("backtrack")) == STORM


def test_a_refusal_of_an_earlier_reign_counts_for_nothing_in_the_same_term() -> None:
    """B refuses an append of term 1 when it is in term 2. The sender is elected in term 2 before it gets the refusal."""
    w = World("ABCDE")
    w.form("A")
    w.propose("A", "x0")
    w.beat("A", "BCDE")
    w.tick("A")
    w.now += 0.7
    w["B"].raft._elections.campaign(forced=True)
    for name in "ACDE":
        w.lose("B", name)
    w.flow("A", "B")  # B answers that term 1 is over.
    refusals = [message for message in w.pending("B", "A") if message[0] == ACK]
    assert refusals
    assert all(message[1] == 2 and not message[4] for message in refusals)
    w["A"].raft._elections.become_follower(1, "the test")
    w["A"].raft._elections.campaign(forced=True)
    for name in "CDE":
        w.flow("A", name)
        w.flow(name, "A")
    assert w["A"].raft.is_leader
    under_way = w.pending("A", "B")
    w.flow("B", "A")
    assert w.pending("A", "B") == under_way, "nothing is sent again for it"
    w.beat("A", "BCDE")
    assert not w["A"].fatal
    assert not w.checker.violations


def figure_8(variant: Variant) -> list[tuple[str, str]]:
    """A majority has an entry of an old term, but no entry of the leader's own term: the old entry can still be replaced."""
    w = World("ABCDE", variant)
    w.form("A")
    w.propose("A", "x0")  # Index 3, on A and B.
    w.flow("A", "B")
    for name in "CDE":
        w.lose("A", name)
    w.kill("A")
    w.elect("E", "CD", and_no_more=True)  # Term 2: its own first entry at index 3, on E alone.
    w.propose("E", "y0")
    w.kill("E")
    w.restart("A", "BCD")
    w.now += 1.0
    w.elect("A", "BC", and_no_more=True)
    for name in "BC":  # Index 3 on A, B and C; the first entry of term 3 on nobody else.
        w.link("A", name)
        while w["A"].raft._members.peers[name].match < 3:
            w.deliver("A", name)
            w.flow(name, "A")
        assert w[name].last == 3
    assert w["A"].raft.term > 2
    w.kill("A")
    w.restart("E", "BCD")
    w.now += 1.0
    w.elect("E", "BCD")
    return lost(w, "E", "B", "C", "D")


class CommitsOldTerms(Replication):
    """Commits everything that a majority has."""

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
def test_an_entry_of_an_old_term_is_not_committed_by_counting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "APPEND_MAX_ENTRIES", 1)
    monkeypatch.setattr(leader, "APPENDS_IN_FLIGHT_MAX", 1)
    assert figure_8(WHOLE) == []
    assert rules(figure_8(broken(CommitsOldTerms))) & {"StateMachineSafety", "AckedLost", "LeaderCompleteness"}
