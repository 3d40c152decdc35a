"""A Raft leader whose process is known to have exited is replaced without waiting for the election timeout."""

from __future__ import annotations

import pytest

from tenure.cluster.platform.ports import boot_of
from tenure.cluster.raft import messages as m
from tests.simulation.raft.lab import World

pytestmark = pytest.mark.quick


def leaders_among(w: World, names: str) -> list[str]:
    """Deliver all messages between these nodes without advancing the clock, and return the leaders among them."""
    for _ in range(6):
        for sender in names:
            for receiver in names.replace(sender, ""):
                w.deliver_all(sender, receiver)
    assert not w.checker.violations
    return [name for name in names if w[name].raft.is_leader]


@pytest.mark.parametrize(("others", "informed"), [("BC", "B"), ("BC", "C"), ("BCDE", "B"), ("BCDE", "E")])
def test_exit_report_to_any_node_triggers_election(others: str, informed: str) -> None:
    w = World("A" + others)
    w.form("A")
    w.kill("A")
    assert not leaders_among(w, others)
    w[informed].raft.node_ended(w["A"].boot_key)
    assert len(leaders_among(w, others)) == 1


def test_stale_or_unrelated_exit_reports_are_ignored() -> None:
    w = World("ABC")
    w.form("A")
    earlier = w["A"].boot_key
    w.kill("A")
    w.restart("A", "BC")
    w.form("A")
    for key in (earlier, w["C"].boot_key, boot_of(w["A"].boot_key)):
        w["B"].raft.node_ended(key)
    w.inject("C", "B", m.encode(m.LEADER_ENDED, w["B"].raft.term - 1))
    assert not leaders_among(w, "BC")


def test_old_exit_report_does_not_depose_next_leader() -> None:
    w = World("ABCDE")
    w.form("A")
    w.kill("A")
    w["B"].raft.node_ended(w["A"].boot_key)
    (leader,) = leaders_among(w, "BCDE")
    others = "BCDE".replace(leader, "")
    w[others[0]].raft.node_ended(w["A"].boot_key)
    w[others[0]].raft._elections.campaign()
    assert not leaders_among(w, others)
