"""Forming a group, joining it, and rejoining after a loss of data."""

from __future__ import annotations

import itertools
import logging

import pytest

from tenure.cluster.net.handshake import NONCE_BYTES, challenge_fields, hello_fields
from tenure.cluster.platform.ports import Hello
from tenure.cluster.protocol.limits import MEMBERS_MAX
from tenure.cluster.raft.config import RaftConfig
from tenure.cluster.raft.membership import Membership
from tenure.cluster.raft.messages import ACK, ADMIT
from tenure.cluster.raft.progress import Peer
from tenure.core.limits import NODE_ID_MAX_BYTES
from tests.simulation.raft.lab import World
from tests.simulation.raft.profiles import Profile
from tests.simulation.raft.variants import UNMODIFIED, Variant, broken, commands
from tests.simulation.raft.world import Simulation

CALM = Profile(crashes=0, mid_crashes=0, pauses=0, breaks=0, partitions=0, stalls=0, handovers=0, duration_s=600.0)


def unconnected(names: str = "ABC") -> World:
    w = World(names, connect=False)
    for name in names:
        w[name].boot()
    return w


def member(w: World, name: str) -> bool:
    return bool(w[name].storage.meta.joined)


# Forming.


def test_group_forms_when_all_blank_nodes_are_connected() -> None:
    w = unconnected()
    w.link("A", "B")
    assert not any(member(w, name) for name in "ABC"), "the two could be wiped members of an existing group"
    w.link("B", "C")
    assert member(w, "B")
    assert not member(w, "A")
    w.link("A", "C")
    assert all(member(w, name) for name in "ABC")
    formed = {name: w[name].storage.meta.incarnation for name in "ABC"}
    assert all(w[name].storage.meta.formed == formed for name in "ABC")


def test_blank_node_does_not_vote_or_campaign() -> None:
    w = unconnected()
    w.link("A", "B")
    w.now += 5.0
    for name in "AB":
        w[name].env.fire_due()
        w[name].raft._elections.campaign()
        assert w[name].raft.term == 0
    assert not w.pending("A", "B")


@pytest.mark.parametrize("order", list(itertools.permutations(["AB", "BC", "AC"])))
@pytest.mark.parametrize("restarted", ["A", "B", "C"])
def test_formation_survives_restart_at_any_step(order: tuple[str, ...], restarted: str) -> None:
    for moment in range(4):
        w = unconnected()
        for step, pair in enumerate(order):
            if step == moment:
                w.kill(restarted)
                w.restart(restarted)
            w.link(*pair)
        if moment == 3:
            w.kill(restarted)
            w.restart(restarted)
        for a, b in itertools.combinations("ABC", 2):
            w.link(a, b)
        assert all(member(w, name) for name in "ABC"), (moment, order)
        w.form("A")


def test_node_wiped_before_first_election_rejoins() -> None:
    w = unconnected()
    w.link("A", "B")
    w.link("B", "C")
    w.link("A", "C")
    w.kill("B")
    w.wipe("B")
    w.restart("B", "AC")
    assert member(w, "B"), "no node has voted or acknowledged an entry yet"
    w.form("B")


def test_mismatched_peer_lists_prevent_formation_and_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    w = World("ABC", connect=False)
    for name in "AB":
        w[name].boot()
    w.names = tuple("ABD")
    w.nodes["D"] = w.nodes.pop("C")
    w["D"].name = "D"
    w.names = tuple("ACD")
    w["D"].boot()
    with caplog.at_level(logging.WARNING):
        w.names = tuple("ABCD")
        w["A"].net.on_connected("C", w["D"].hello())
        w["A"].net.on_connected("C", w["D"].hello())
        w.link("A", "B")
    lines = [record.getMessage() for record in caplog.records if "raft.members_differ" in record.getMessage()]
    assert len(lines) == 1
    assert "mine=A,B,C" in lines[0]
    assert "theirs=A,C,D" in lines[0]
    assert not member(w, "A")


def test_single_node_leads_immediately_and_after_restart() -> None:
    w = World("A", single=True)
    w.tick("A", 0.001)
    assert w["A"].raft.is_leader
    assert w["A"].raft.has_fresh_majority()
    w.propose("A", "x0")
    assert commands(w["A"].machine) == ["x0"]
    w.kill("A")
    w.restart("A")
    w.tick("A", 0.001)
    assert w["A"].raft.is_leader
    assert commands(w["A"].machine) == ["x0"]


def test_single_node_does_not_apply_inside_propose() -> None:
    w = World("A", single=True)
    w.tick("A", 0.001)
    index = w["A"].raft.propose(b"x0")
    assert index is not None
    assert w["A"].machine.commands == []
    w["A"].env.run_soon()
    assert w["A"].machine.commands == [b"x0"]


# Joining.


def wiped_follower(w: World) -> None:
    w.form("A")
    for i in range(3):
        w.propose("A", f"x{i}")
    w.heartbeat("A", "BC")
    w.kill("B")
    w.wipe("B")


@pytest.mark.shows("E5")
def test_wiped_node_catches_up_before_counting_toward_quorum() -> None:
    w = World("ABC")
    wiped_follower(w)
    w.restart("B", "AC")
    assert not member(w, "B")
    w.isolate("C")
    w.propose("A", "y0")
    w.deliver_all("A", "B")
    answers = [message for message in w.pending("B", "A") if message[0] == ACK]
    assert answers
    assert not any(message[5] for message in answers), "B must report that it is not a voter"
    w.deliver_all("B", "A")
    w.deliver_all("A", "B")
    w.deliver_all("B", "A")
    assert b"y0" not in w.checker.acked, "the leader and a wiped node are not a majority"
    w.link("A", "C")
    w.heartbeat("A", "BC")
    assert b"y0" in w.checker.acked
    assert member(w, "B")
    assert w["B"].storage.meta.no_vote_through == w["A"].raft.term
    w.isolate("C")
    w.propose("A", "y1")
    w.heartbeat("A", "B")
    assert b"y1" in w.checker.acked, "B now counts toward the quorum"


def test_wiped_node_does_not_vote_in_term_it_rejoined() -> None:
    w = World("ABC")
    wiped_follower(w)
    w.restart("B", "AC")
    w.heartbeat("A", "BC", 4)
    assert member(w, "B")
    term = w["A"].raft.term
    w.now += 1.0
    assert not w["B"].raft._elections._may_vote(term, True)
    assert w["B"].raft._elections._may_vote(term + 1, False)


def test_regained_membership_survives_restart() -> None:
    w = World("ABC")
    wiped_follower(w)
    w.restart("B", "AC")
    w.heartbeat("A", "BC", 4)
    w.kill("B")
    w.restart("B", "AC")
    assert member(w, "B")
    w.isolate("C")
    w.propose("A", "y0")
    w.heartbeat("A", "B")
    assert b"y0" in w.checker.acked


@pytest.mark.parametrize("joined_later", [False, True])
@pytest.mark.parametrize("names", ["AB", "BC", "B", "ABD", "ABCD", "ABCDE"])
@pytest.mark.shows("I1")
def test_stored_members_override_configured_peers(
    names: str, joined_later: bool, caplog: pytest.LogCaptureFixture
) -> None:
    w = World("ABC")
    if joined_later:
        wiped_follower(w)
        w.restart("B", "AC")
        w.heartbeat("A", "BC", 4)
    else:
        w.form("A")
    assert member(w, "B")
    w.kill("B")
    w.names = tuple(names)
    w["B"].config["single"] = names == "B"
    with caplog.at_level(logging.WARNING):
        w.restart("B")
    assert f"raft.peers_ignored node=B kept=A,B,C told={','.join(names)} " in caplog.text
    assert sorted(w["B"].net.known) == ["A", "C"]
    term = w["B"].raft.term
    w.now += 5.0
    w["B"].env.fire_due()
    assert not w["B"].raft.is_leader, "one of three is not a majority, whatever the configuration says"
    assert w["B"].raft.term == term
    w.link("A", "B")
    w.link("B", "C")
    w.isolate("C")
    w.elect("A", "B")
    w.propose("A", "y0")
    w.heartbeat("A", "B")
    assert b"y0" in w.checker.acked, "B is still a member"


def test_peers_can_be_reconfigured_before_joining() -> None:
    w = unconnected()
    w.kill("A")
    w.names = tuple("AB")
    w.restart("A")
    assert not member(w, "A")


def test_wiped_node_catches_up_from_snapshot() -> None:
    w = World("ABC", tail_bytes=0)
    wiped_follower(w)
    w.compact("A")
    w.restart("B", "AC")
    w.heartbeat("A", "BC", 6)
    assert member(w, "B")
    assert commands(w["B"].machine) == ["x0", "x1", "x2"]


class JoinsTooEarly(Membership):
    """A deliberate bug: the node joins too early, as soon as it has an entry committed in its leader's term."""

    def join_if_admitted(self) -> None:
        if not self._members.joined and self._log.term_at(self._log.commit_index) == self._engine.term > 0:
            self._meta.save(joined=True, no_vote_through=self._engine.term)
            self._members.joined = True

    def admit(self, newcomer: Peer) -> None:
        return


def wiped_node_meets_stale_leader(variant: Variant) -> World:
    """B votes for C in term 2 and helps it commit. B then loses its disk and connects to the stale leader of term 1."""
    w = World("ABC", variant)
    w.form("A")
    w.propose("A", "x0")
    w.heartbeat("A", "BC")
    w.isolate("A")
    w.elect("C", "B")
    w.propose("C", "q0")
    w.heartbeat("C", "B")
    assert b"q0" in w.checker.acked
    w.kill("B")
    w.wipe("B")
    w.restart("B", "A")
    assert w["A"].raft.is_leader
    for _ in range(3):
        w.deliver_all("A", "B")
        w.deliver_all("B", "A")
    w.propose("A", "y0")
    w.propose("A", "y1")
    for _ in range(3):
        w.deliver_all("A", "B")
        w.deliver_all("B", "A")
    return w


@pytest.mark.shows("I9")
def test_stale_leader_cannot_admit_wiped_node() -> None:
    assert not wiped_node_meets_stale_leader(UNMODIFIED).checker.violations
    assert wiped_node_meets_stale_leader(broken(JoinsTooEarly)).checker.violations


def test_admission_index_is_chosen_after_new_node_connects() -> None:
    w = World("ABC")
    wiped_follower(w)
    last = w["A"].last
    w.restart("B", "AC")
    marks: list[int] = []
    for _ in range(5):
        marks += [message[2] for message in w.pending("A", "B") if message[0] == ADMIT]
        w.deliver_all("A", "B")
        w.deliver_all("B", "A")
    assert marks == [w["A"].last]
    assert marks[0] > last


def test_ephemeral_group_survives_rolling_restart_and_reforms_after_full_restart() -> None:
    w = Simulation(5, Profile(**{**CALM.__dict__, "durability": "memory"}))
    w.advance(w.now + 3.0)
    for name in "ABCABC":
        w.died(name)
        w.advance(w.now + 5.0)
        assert all(member(w, each) for each in w.names), [w.describe(name) for name in w.names]
        assert sum(w[each].raft.is_leader for each in w.names) == 1
    assert not w.checker.violations
    terms = max(w.checker.leaders)
    for name in "ABC":
        w.died(name)
    w.checker.leaders.clear()
    w.checker.applied.clear()
    w.checker.committed_in.clear()
    w.checker._entries.clear()
    w.advance(w.now + 10.0)
    assert sum(w[name].raft.is_leader for name in "ABC") == 1
    assert max(w.checker.leaders) <= terms


def test_peers_wall_ms_advances_from_highest_reported_time() -> None:
    w = World("ABC")
    w.now += 7.0
    w["B"].raft._runtime.env.wall = lambda: 4_000_000_000.0  # type: ignore[method-assign]
    w.link("A", "B")
    w.now += 3.0
    assert w["A"].raft.peers_wall_ms() == 4_000_000_003_000
    assert w["C"].raft.peers_wall_ms() == int((1_700_000_000.0 + w.now) * 1000)


@pytest.mark.parametrize(
    ("settings", "word"),
    [
        ({}, "single"),
        ({"peers": ("B",), "single": True}, "single"),
        ({"peers": ("A", "B")}, "a duplicate or the node itself"),
        ({"peers": ("B", "B")}, "a duplicate or the node itself"),
        ({"peers": ("B", "C"), "tail_bytes": 10, "compact_bytes": 5}, "tail"),
    ],
)
def test_invalid_settings_are_rejected(settings: dict[str, object], word: str) -> None:
    with pytest.raises(ValueError, match=word):
        RaftConfig("A", **settings)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "info",
    [
        {},
        {"blank": True, "peers": None, "formed": None},
        {"blank": True, "peers": 5, "formed": [1]},
        {"blank": True, "peers": ["A", b"B", 7], "formed": {"A": 5}, "wall_ms": "late"},
    ],
)
def test_malformed_hello_is_ignored(info: dict[str, object]) -> None:
    w = unconnected()
    for peer in "BC":
        w["A"].net.on_connected(peer, Hello("peer", peer, b"i" * 16, info=info))
    assert not member(w, "A")
    assert not w["A"].fatal
    assert w["A"].raft.peers_wall_ms() > 0


def test_largest_member_list_fits_in_hello() -> None:
    names = [f"{'n' * (NODE_ID_MAX_BYTES - 7)}{number:02}:7101" for number in range(MEMBERS_MAX)]
    w = World(names)
    w.form(names[0])
    for name in names:
        hello = Hello("peer", name, b"i" * 16, b"c" * 16, w[name].raft.hello_info())
        assert set(hello.info["formed"]) == set(names)
        assert hello_fields(hello, bytes(NONCE_BYTES))
        assert challenge_fields(hello, bytes(NONCE_BYTES))


def test_late_formation_is_not_logged_as_pause(caplog: pytest.LogCaptureFixture) -> None:
    """The election deadline passes long before the node is allowed to campaign."""
    w = unconnected()
    w.now += 5.0
    for one, other in ("AB", "AC", "BC"):
        w.link(one, other)
    assert all(member(w, name) for name in "ABC")
    for name in "ABC":
        w[name].env.fire_due()
    assert "raft.stalled" not in caplog.text
