"""What a node logs when there is no leader for long: the line must say what to do."""

from __future__ import annotations

import logging

import pytest

from tests.raft.lab import World
from tests.raft.member_requests import exchange, grown


def said(w: World, name: str, caplog: pytest.LogCaptureFixture, seconds: float = 30.0) -> list[str]:
    """What this node logs while time passes and the connected nodes answer."""
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        for _ in range(round(seconds / 0.2)):
            w.tick(name, 0.2)
            for other in list(w[name].net.links):
                w.flow(name, other)
                w.flow(other, name)
    return [record.getMessage() for record in caplog.records if record.getMessage().startswith("raft.no_leader")]


def test_a_majority_without_data_is_said_once(caplog: pytest.LogCaptureFixture) -> None:
    """All nodes run and are connected, but no node can ever lead: only 'recover' helps."""
    w = grown()
    for name in "AB":
        w.kill(name)
        w.wipe(name)
        w.restart(name, "C")
    (line,) = said(w, "C", caplog)
    assert "unreached=- without_data=A,B hint=a majority lost its data" in line
    assert said(w, "C", caplog) == []


def test_who_is_not_reached_is_said_whenever_nobody_leads(caplog: pytest.LogCaptureFixture) -> None:
    w = grown()
    for _ in range(2):
        w.isolate("A")
        assert said(w, "A", caplog, 5.0) == [], "an election takes a moment"
        (line,) = said(w, "A", caplog)
        assert "unreached=B,C without_data=- hint=a majority of the members must be running" in line
        for name in "BC":
            w.link("A", name)
        w.elect("A", "BC")
        exchange(w, "A", "BC")
        assert said(w, "A", caplog) == []


def test_members_that_have_just_formed_the_group_have_lost_nothing(caplog: pytest.LogCaptureFixture) -> None:
    w = World("ABC", ephemeral=True)
    w.isolate("A")
    (line,) = said(w, "A", caplog)
    assert "without_data=- " in line


def test_a_group_that_forms_at_last_has_missed_no_leader(caplog: pytest.LogCaptureFixture) -> None:
    w = World("ABC", connect=False)
    for name in "ABC":
        w[name].boot()
    w.link("A", "B")
    assert said(w, "A", caplog, 60.0) == []
    for name in "AB":
        w.link(name, "C")
    assert said(w, "A", caplog, 5.0) == []
    assert w["A"].raft.is_leader


def test_of_an_ephemeral_group_it_is_said_that_all_must_start_anew(caplog: pytest.LogCaptureFixture) -> None:
    w = grown(ephemeral=True)
    for name in "AB":
        w.kill(name)
        w.wipe(name)
        w.restart(name, "C")
    (line,) = said(w, "C", caplog)
    assert "stop all nodes, then start them" in line
