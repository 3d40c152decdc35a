"""Tests of how ``coordinator.problems()`` combines its areas."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import replace

import pytest

import tenure
from tenure.cluster.client import rows
from tenure.core.facts import BackendFacts, GroupFacts, NodeFacts
from tenure.core.problems import NO_WORKER_S, Problem
from tenure.health import check
from tenure.health.backend import GROWING_S, SPREADING_S, backend_notices, backend_problems
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tenure.types import Promises

pytestmark = pytest.mark.quick


def test_the_problems_of_jobs_are_included(tenure_fake: FakeCoordinator) -> None:
    assert tenure_fake.problems() == []
    tenure.job(tenure_fake, "mail")(lambda run: None).submit("a")
    tenure_fake.clock.advance(NO_WORKER_S + 1)
    (found,) = tenure_fake.problems()
    assert (found.id, found.area, found.subject, found.kind) == ("mail:no_worker", "job", "mail", "no_worker")
    assert asyncio.run(tenure_fake.aio.problems()) == tenure_fake.jobs.problems() == [found]


def test_an_application_without_jobs_does_not_load_them() -> None:
    program = "import sys, tenure; print(tenure.local().problems(), 'tenure.jobs' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[] False\n"


def test_a_simulated_outage_is_reported_without_advancing_the_clock(tenure_fake: FakeCoordinator) -> None:
    tenure.job(tenure_fake, "mail")(lambda run: None).submit("a")
    with tenure_fake.outage():
        assert [each.id for each in tenure_fake.problems()] == ["backend/local:unreachable"]
    tenure_fake.clock.advance(NO_WORKER_S + 1)
    assert [each.id for each in tenure_fake.problems()] == ["mail:no_worker"]


def test_a_closed_coordinator_raises(tenure_local: tenure.Coordinator) -> None:
    tenure_local.close()
    with pytest.raises(tenure.UsageError, match="closed"):
        tenure_local.problems()


def test_records_that_fill_the_backend_are_reported(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rows, "RECORDS_MAX", 10)
    for number in range(7):
        assert tenure_local.problems() == []
        tenure_local.records.put(f"filler/{number}", b"")
    assert [each.id for each in tenure_local.problems()] == ["backend/local:storage_nearly_full"]
    tenure_local.records.delete("filler/0")
    tenure_local.records.delete("filler/1")
    assert tenure_local.problems() == []


def test_advice_without_a_quorum_names_the_node_to_recover_from() -> None:
    group = GroupFacts(("a:1", "b:1", "c:1"), (NodeFacts("a:1", has_data=False), NodeFacts("b:1")), leaderless_s=9.0)
    (found,) = backend_problems(Promises("raft"), BackendFacts(100.0, group=group))
    assert found.since.timestamp() == 91
    assert all(words in found.message for words in ("Start c:1,", "a:1 has no data", "data directory of b:1 and"))


def advice(group: GroupFacts) -> str:
    return " ".join(each.message for each in backend_problems(Promises("raft"), BackendFacts(100.0, group=group)))


@pytest.mark.parametrize(("set_aside", "options"), [(True, ""), (False, " --empty --longest-lease SECONDS")])
def test_a_group_without_its_last_voter_names_it_and_one_command(set_aside: bool, options: str) -> None:
    spare = NodeFacts("b:1", has_data=False, has_old_data=set_aside)
    text = advice(GroupFacts(("a:1",), (spare,), wanted_voters=3, awaited=("a:1",), leaderless_s=9.0))
    assert "waiting for the data of a:1." in text
    assert text.split("'")[1::2] == [f"tenure recover --connect b:1{options}"]
    assert "by itself" not in text


def test_a_group_that_cluster_id_keeps_from_forming_needs_a_recovery() -> None:
    nodes = (NodeFacts("b:1", has_data=False),)
    text = advice(GroupFacts((), nodes, wanted_voters=3, formed=False, wanted_id="ab", leaderless_s=0.0))
    assert "tenure recover --connect b:1 --empty" in text
    assert "by itself" not in text


def test_too_few_voters_are_a_problem_unless_the_group_is_growing() -> None:
    group = GroupFacts(("a:1",), wanted_voters=3, spares=2)
    assert advice(group) == ""
    assert "Run at least 3 replicas" in advice(replace(group, spares=1))
    assert "group.step_failed" in advice(replace(group, unchanged_s=GROWING_S + 1))


def test_a_quorum_that_is_lost_during_the_check_is_reported_as_that(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = GroupFacts(("a:1", "b:1", "c:1"), (NodeFacts("a:1"),), leaderless_s=5.0)
    facts = iter([BackendFacts(100.0, group=replace(group, leaderless_s=None)), BackendFacts(105.0, group=group)])

    async def read_facts(coordinator: object) -> BackendFacts:
        return next(facts)

    async def area(coordinator: object) -> list[Problem]:
        raise tenure.Unavailable("no Raft leader responded")

    monkeypatch.setattr(check, "read_facts", read_facts)
    assert [each.kind for each in without_loop(check.find_problems(tenure_local, area))] == ["no_quorum"]


@pytest.mark.parametrize(("silent_s", "notices", "problems"), [(5, 0, 0), (6, 1, 0), (45, 1, 0), (46, 0, 1)])
def test_a_silent_voter_is_a_notice_until_it_is_a_problem(silent_s: float, notices: int, problems: int) -> None:
    facts = BackendFacts(100.0, group=GroupFacts(("a:1", "b:1", "c:1"), replace_after_s=30, silent_s={"c:1": silent_s}))
    assert len(backend_notices(facts)) == notices
    assert len(backend_problems(Promises("raft"), facts)) == problems


@pytest.mark.shows("T17")
@pytest.mark.parametrize(("stalled_s", "notices", "problems"), [(5, 0, 0), (45, 1, 0), (46, 0, 1)])
def test_so_is_a_voter_that_responds_but_stores_nothing(stalled_s: float, notices: int, problems: int) -> None:
    group = GroupFacts(("a:1", "b:1", "c:1"), replace_after_s=30, silent_s={"c:1": 0.1}, stalled_s={"c:1": stalled_s})
    facts = BackendFacts(100.0, group=group)
    assert len(backend_notices(facts)) == notices
    assert len(backend_problems(Promises("raft"), facts)) == problems


def test_a_voter_that_stalled_and_then_died_is_reported_as_stopped() -> None:
    text = advice(GroupFacts(("a:1", "b:1", "c:1"), silent_s={"c:1": 979.0}, stalled_s={"c:1": 999.0}))
    assert "Start it" in text


def test_a_refused_voter_is_not_reported_as_stopped() -> None:
    text = advice(GroupFacts(("a:1", "b:1", "c:1"), silent_s={"c:1": 999.0}, refusals={"c:1": "another secret"}))
    assert "another secret" in text
    assert "Start it" not in text


@pytest.mark.shows("N32")
@pytest.mark.parametrize(
    ("voters", "spares", "unchanged_s", "running_s", "expected"),
    [
        ("xyz", "xx", 999, 999, []),
        ("xxyyz", "", 999, 999, []),
        ("xxy", "", SPREADING_S + 1, 999, ["zone_has_majority"]),
        ("xxx", "y", 999, SPREADING_S + 1, ["zone_has_majority"]),
        ("xxy", "", SPREADING_S, 999, ["notice"]),
        ("xxx", "y", 999, SPREADING_S, ["notice"]),
        ("xxx", "x", 999, 999, ["notice"]),
    ],
)
def test_a_zone_that_can_stop_the_group_is_reported(
    voters: str, spares: str, unchanged_s: float, running_s: float, expected: list[str]
) -> None:
    nodes = tuple(NodeFacts(f"a:{port}", zone=zone, running_s=running_s) for port, zone in enumerate(voters + spares))
    addresses = tuple(node.address for node in nodes[: len(voters)])
    facts = BackendFacts(1000.0, group=GroupFacts(addresses, nodes, len(voters), unchanged_s))
    found = {each.kind: each.message for each in backend_problems(Promises("raft"), facts)}
    found.update(("notice", message) for message in backend_notices(facts))
    assert list(found) == expected
    assert all("in the zone x," in message for message in found.values())
