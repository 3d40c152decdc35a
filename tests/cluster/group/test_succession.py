"""The decisions of a recovery that starts by itself, in the cases that the simulation rarely reaches."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.cluster.group.forming import why_spare_waits
from tenure.cluster.group.succession import decide, last_voters, yields
from tenure.cluster.protocol.status import LogEnd, Report

pytestmark = pytest.mark.quick

OLD = b"o" * 16
NEW = b"n" * 16


def moved(name: str, voters: str = "abc", **changes: Any) -> Report:
    """Return the report of a replica that has the data of the voter ``name`` at another address."""
    members = tuple((each, each.encode()) for each in voters)
    report = Report(f"new-{name}", name.encode(), OLD, has_data=True, passive=True, position=(1, 5), members=members)
    return report._replace(data_of=name, **changes)


def stayed(name: str, voters: str) -> Report:
    return moved(name, voters, address=name, passive=False)


@pytest.mark.parametrize("me", [moved("c"), Report("spare", b"s", OLD), Report("newcomer", b"s")])
def test_waiting_replica_names_the_last_voters(me: Report) -> None:
    why = str(decide(me, [moved("a", "ab", position=(1, 6))]).waiting)
    assert "last known voters were a, b, and no running replica has the data of b" in why
    assert "tenure recover" in why


@pytest.mark.shows("O24")
def test_first_bootstrap_node_does_not_advise_a_recovery_while_the_others_start() -> None:
    bootstrap_node = stayed("a", "abc")._replace(cluster_id=b"", position=(0, 1))
    why = str(decide(bootstrap_node, [Report("b", b"b"), Report("c", b"c")]).waiting)
    assert "b, c" in why
    assert "recover" not in why


def test_data_that_was_set_aside_does_not_count() -> None:
    removed = Report("c", b"c", OLD, set_aside=LogEnd(OLD, 1, 5))
    assert decide(moved("a"), [moved("b"), removed]).action == "wait"


def test_voters_that_stayed_do_not_block_if_their_own_logs_give_them_no_majority() -> None:
    others = [stayed("b", "abcd"), stayed("c", "abcd"), moved("d", "abcd")]
    assert decide(moved("a", "abc", position=(1, 6)), others).action == "leave"


def test_earlier_directory_counts_if_its_replacement_never_caught_up() -> None:
    me = moved("a", position=(1, 6), members=(("a", b"a"), ("b", b"replacement")))
    assert decide(me, [moved("b", "ab")]).action == "wait"
    assert decide(me, [moved("b", "ab"), Report("x", b"replacement", OLD)]).action == "leave"


def test_bootstrap_node_counts_before_it_has_learned_the_cluster_id() -> None:
    bootstrap_nodes = (("a", b"a"), ("b", b"b"))
    informed = moved("a", "ab", founders=bootstrap_nodes)
    behind = moved("b", "ab", founders=bootstrap_nodes, cluster_id=b"")
    assert decide(informed, [behind]).action == decide(behind, [informed]).action == "leave"


def test_recovery_by_command_takes_precedence() -> None:
    assert "'tenure recover' again" in str(decide(moved("a"), [moved("b"), moved("c", left=True)]).waiting)
    assert yields(moved("a", established=True), Report("x", b"x", NEW, (OLD,)), led=True)


def test_replica_that_was_being_added_yields_despite_its_longer_log() -> None:
    successor = Report("x", b"x", NEW, (OLD,), inherited=(LogEnd(OLD, 1, 4),))
    assert yields(moved("d", "abcd"), successor, led=False)


@pytest.mark.parametrize(("voters", "index", "awaited"), [("abc", 7, "c"), ("abc", 4, "b, c"), ("ab", 7, "")])
def test_voter_that_set_a_later_log_aside_is_not_awaited(voters: str, index: int, awaited: str) -> None:
    stale = stayed("a", voters)
    removed = Report("b", b"spare", OLD, voters=3, set_aside=LogEnd(OLD, 1, index))
    assert f"has the data of {awaited or 'its last voters'}" in str(decide(stale, [removed]).waiting)
    found = last_voters(stale, [removed])
    assert ", ".join(address for address in found if not found[address]) == awaited
    assert bool(found) == bool(awaited)


def test_spare_names_the_voters_that_it_knows() -> None:
    assert why_spare_waits("b", ["b", "c"]).detail.endswith("voters were c")
    assert "the last one to stop" in str(why_spare_waits("b", []))
