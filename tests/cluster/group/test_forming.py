"""What a replica without a group decides, given the answers of the others."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.cluster.group.forming import FormingDecision, PollResult, decide, has_nothing_to_protect
from tenure.cluster.protocol.status import Report
from tenure.runtime.errors import AuthenticationError

OLD, NEW = b"o" * 16, b"n" * 16


def decision(
    listed: str, answering: str | None = None, led: tuple[bytes, ...] = (), **changes: dict[str, Any]
) -> FormingDecision:
    """Return the decision of ``a``. The replicas are empty and have found ``listed``, unless ``changes`` differ."""

    def reports(sees: bytes) -> dict[str, Report]:
        return {
            name: Report(name, name.encode(), wanted_voters=3, started_at=ord(name), sees=sees)._replace(
                **changes.get(name, {})
            )
            for name in answering or listed
        }

    me = Report("a", b"a", wanted_voters=3)
    sees = decide(me, PollResult(listed, reports(b""), {})).sees
    return decide(me, PollResult(listed, reports(sees), {}, dict.fromkeys(led, "leader")))


def test_oldest_replicas_in_different_zones_are_the_bootstrap_nodes() -> None:
    assert decision("edcba").bootstrap_nodes == ("a", "b", "c")
    assert decision("abcde", e={"zone": "east"}, d={"zone": "west"}).bootstrap_nodes == ("a", "d", "e")


@pytest.mark.parametrize(
    ("found", "reason"),
    [
        (decision("ab"), "needs 3 replicas, but discovery lists only 2"),
        (decision("abc", c={"address": "b", "incarnation": b"b"}), "lists only 2"),
        (decision("abcd", "abc"), "lists d, which does not respond"),
        (decision("bcd"), "does not list this replica"),
        (decision("abc", c={"address": "b"}), "advertise the same address"),
        (decision("abc", b={"sees": b"others"}), "at b has found a different set"),
        (decision("abc", "abcd", d={"sees": b"others"}), "at d has found a different set"),
        (decision("abc", b={"wanted_voters": 5}), "it wants 5 voters"),
        (decision("abc", b={"has_data": True}), "at b has formed a Raft group"),
        (decision("abc", b={"closing": True}), "at b is closing"),
        (decision("abc", b={"cluster_id": OLD}), "at b has no leader"),
        (decision("abc", led=(OLD, NEW), b={"cluster_id": OLD}, c={"cluster_id": NEW}), "more than one Raft group"),
    ],
)
def test_replica_waits_and_says_why(found: FormingDecision, reason: str) -> None:
    assert (found.bootstrap_nodes, found.adopt) == ((), None)
    assert reason in str(found.waiting)
    assert "recover" not in str(found.waiting)


@pytest.mark.parametrize(
    "found",
    [
        decision("abcd", "ac", led=(NEW,), c={"cluster_id": NEW}),
        decision("abd", "abcd", led=(NEW,), c={"cluster_id": NEW}),
        decision("abc", led=(NEW,), b={"cluster_id": OLD}, c={"cluster_id": NEW, "predecessors": (OLD,)}),
        decision("abc", led=(NEW,), b={"cluster_id": OLD}, c={"cluster_id": NEW}),
    ],
    ids=["others silent", "no longer listed", "recovered", "only one has a leader"],
)
def test_existing_group_is_used(found: FormingDecision) -> None:
    assert found.adopt is not None
    assert found.adopt.cluster_id == NEW


def test_attempt_is_resumed_only_with_the_same_data_directory() -> None:
    def formed_with(incarnation: bytes) -> FormingDecision:
        return decision("abcd", b={"has_data": True, "founders": (("a", incarnation), ("b", b"b"), ("d", b"d"))})

    assert dict(formed_with(b"a").formed).keys() == {"a", "b", "d"}
    assert not formed_with(b"earlier").formed


def test_replicas_that_were_found_earlier_count_although_discovery_omits_them() -> None:
    assert decision("cd", "abcd").bootstrap_nodes == ("a", "b", "c")


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (Report("b", b"b"), True),
        (ConnectionRefusedError(), True),
        (ConnectionResetError(), True),
        (Report("b", b"b", cluster_id=OLD), False),
        (Report("b", b"b", has_data=True), False),
        (TimeoutError(), False),
        (ConnectionError("no response within 1.5 s"), False),
        (AuthenticationError("different secrets"), False),
    ],
)
def test_there_is_nothing_to_protect_only_if_no_address_can_hide_a_group(
    other: Report | Exception, expected: bool
) -> None:
    me = Report("a", b"a")
    reports = {"b": other} if isinstance(other, Report) else {}
    errors = {} if isinstance(other, Report) else {"b": other}
    poll = PollResult("ab", {"a": me, **reports}, errors)
    assert has_nothing_to_protect(me, poll) == expected
    assert not has_nothing_to_protect(me._replace(wanted_id=OLD), poll)
    assert not has_nothing_to_protect(me, PollResult("b", reports, errors))
