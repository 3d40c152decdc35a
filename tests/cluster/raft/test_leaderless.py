"""The warning that a node logs after a long time without a leader, which must tell the operator what to do."""

from __future__ import annotations

import logging

import pytest

from tests.cluster.raft.member_requests import exchange, formed_group
from tests.simulation.raft.lab import World


def no_leader_warnings(w: World, name: str, caplog: pytest.LogCaptureFixture, seconds: float = 30.0) -> list[str]:
    """Advance the clock while the connected peers reply, and return the node's `raft.no_leader` warnings."""
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        for _ in range(round(seconds / 0.2)):
            w.tick(name, 0.2)
            for other in list(w[name].net.links):
                w.deliver_all(name, other)
                w.deliver_all(other, name)
    return [record.getMessage() for record in caplog.records if record.getMessage().startswith("raft.no_leader")]


def test_majority_without_data_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """All nodes are running and connected, but none can ever be elected, so the operator has to run `recover`."""
    w = formed_group()
    for name in "AB":
        w.kill(name)
        w.wipe(name)
        w.restart(name, "C")
    (line,) = no_leader_warnings(w, "C", caplog)
    assert "unreached=- without_data=A,B hint=a majority lost its data" in line
    assert no_leader_warnings(w, "C", caplog) == []


def test_unreachable_members_are_logged_in_each_outage(caplog: pytest.LogCaptureFixture) -> None:
    w = formed_group()
    for _ in range(2):
        w.isolate("A")
        assert no_leader_warnings(w, "A", caplog, 5.0) == [], "a short time without a leader is not logged"
        (line,) = no_leader_warnings(w, "A", caplog)
        assert "unreached=B,C without_data=- hint=a majority of the members must be running" in line
        for name in "BC":
            w.link("A", name)
        w.elect("A", "BC")
        exchange(w, "A", "BC")
        assert no_leader_warnings(w, "A", caplog) == []


def test_founding_members_are_not_reported_as_without_data(caplog: pytest.LogCaptureFixture) -> None:
    w = World("ABC", ephemeral=True)
    w.isolate("A")
    (line,) = no_leader_warnings(w, "A", caplog)
    assert "without_data=- " in line


def test_group_that_forms_late_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    w = World("ABC", connect=False)
    for name in "ABC":
        w[name].boot()
    w.link("A", "B")
    assert no_leader_warnings(w, "A", caplog, 60.0) == []
    for name in "AB":
        w.link(name, "C")
    assert no_leader_warnings(w, "A", caplog, 5.0) == []
    assert w["A"].raft.is_leader


def test_hint_for_ephemeral_group_is_to_restart_all_nodes(caplog: pytest.LogCaptureFixture) -> None:
    w = formed_group(ephemeral=True)
    for name in "AB":
        w.kill(name)
        w.wipe(name)
        w.restart(name, "C")
    (line,) = no_leader_warnings(w, "C", caplog)
    assert "stop all nodes, then start them" in line
