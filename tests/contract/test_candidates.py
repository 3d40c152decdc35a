"""Candidates and elections, with every coordinator, from threads and tasks."""

from __future__ import annotations

from typing import Any

import pytest

import tenure
import tenure.strategic
from tenure import UsageError
from tenure.core.values import Outcome
from tenure.strategic import CandidateInfo, FifoStrategy, RankedStrategy
from tests.contract.conftest import Coordinators
from tests.contract.support_forms import Form
from tests.support import eventually

pytestmark = pytest.mark.needs("candidates")


def stands(form: Form, coordinator: Any, name: str) -> list[str]:
    return [info.node_id for info in form.verb(coordinator, "candidates", name)]


def test_who_stands_is_seen_by_all_until_it_goes(ways: Coordinators, form: Form, name: str) -> None:
    form.verb(ways.one, "register_candidate", name, CandidateInfo("a", weight=2.5, rank=-1, metadata={"zone": "eu"}))
    form.verb(ways.other, "register_candidate", name, CandidateInfo("b"))
    view = form.verb(ways.other, "candidates", name)
    a, b = view
    assert (a.node_id, a.weight, a.rank, a.metadata) == ("a", 2.5, -1, {"zone": "eu"})
    assert (a.last_start, a.last_completion, a.success_count, a.failure_count) == (None, None, 0, 0)
    assert a.registered_at <= b.registered_at <= view.cluster_time
    form.verb(ways.other, "register_candidate", name, CandidateInfo("b"), 60)
    assert form.verb(ways.one, "candidates", name).revision == view.revision, "a refresh is no change"
    form.verb(ways.other, "unregister_candidate", name, "a")
    after = form.verb(ways.one, "candidates", name)
    assert ([info.node_id for info in after], after.revision > view.revision) == (["b"], True)
    form.verb(ways.one, "unregister_candidate", name, "nobody")
    form.verb(ways.one, "unregister_candidate", name, "b")


def test_a_candidate_is_registered_only_if_it_is_absent(ways: Coordinators, form: Form, name: str) -> None:
    def register(way: Any, rank: int, **more: Any) -> bool:
        registered: bool = form.verb(
            way, "register_candidate", name, CandidateInfo("a", rank=rank, metadata={"n": rank}), **more
        )
        return registered

    assert register(ways.one, 1, only_if_absent=True) is True
    assert register(ways.other, 1, only_if_absent=True) is False
    assert register(ways.other, 2, only_if_absent=True) is False
    (a,) = form.verb(ways.other, "candidates", name)
    assert (a.rank, a.metadata) == (1, {"n": 1})
    assert register(ways.other, 3) is True
    assert [info.rank for info in form.verb(ways.one, "candidates", name)] == [3]
    form.verb(ways.one, "unregister_candidate", name, "a")
    assert register(ways.other, 4, only_if_absent=True) is True
    form.verb(ways.one, "unregister_candidate", name, "a")


def test_who_is_not_refreshed_runs_out(ways: Coordinators, form: Form, name: str) -> None:
    form.verb(ways.one, "register_candidate", name, CandidateInfo("a"), 0.1)
    eventually(lambda: not stands(form, ways.other, name), 10.0, "it has run out")


def test_an_election_explains_itself_and_grants_nothing(ways: Coordinators, form: Form, name: str) -> None:
    for node_id, rank in (("a", 2), ("b", 1)):
        form.verb(ways.one, "register_candidate", name, CandidateInfo(node_id, rank=rank))
    result = form.verb(ways.other, "elect", name, RankedStrategy())
    assert result == tenure.strategic.ElectionResult("b", {"b": -1.0, "a": -2.0}, {})
    assert form.is_free(ways.one, name)


def test_the_elected_is_granted_the_name_and_what_it_did_is_counted(ways: Coordinators, form: Form, name: str) -> None:
    for node_id in ("a", "b"):
        form.verb(ways.one, "register_candidate", name, CandidateInfo(node_id))
    second = {"node_id": "b", "claim_timeout": 600}
    assert form.verb(ways.other, "acquire_elected", name, RankedStrategy(), **second) is None
    lease = form.verb(ways.one, "acquire_elected", name, RankedStrategy(), node_id="a")
    assert lease.node_id == "a"
    assert form.verb(ways.other, "acquire_elected", name, RankedStrategy(), node_id="b", claim_timeout=0) is None, (
        "held"
    )
    form.on(lease, "release", Outcome.FAILED)
    a, b = form.verb(ways.other, "candidates", name)
    assert (a.success_count, a.failure_count, b.failure_count) == (0, 1, 0)
    assert a.registered_at <= a.last_start <= a.last_completion


@pytest.mark.shows("F4")
def test_two_who_take_themselves_for_the_winner_are_one(ways: Coordinators, form: Form, name: str) -> None:
    class Me:
        def __init__(self, node_id: str) -> None:
            self._node_id = node_id

        def elect(self, candidates: tenure.strategic.Candidates, /) -> tenure.strategic.ElectionResult:
            return tenure.strategic.ElectionResult(self._node_id, {self._node_id: 0.0})

    for node_id in ("a", "b"):
        form.verb(ways.one, "register_candidate", name, CandidateInfo(node_id))
    calls = [
        form.start_verb(way, "acquire_elected", name, Me(node_id), node_id=node_id)
        for way, node_id in ((ways.one, "a"), (ways.other, "b"))
    ]
    (lease,) = [lease for call in calls if (lease := call.result()) is not None]
    form.on(lease, "release")


@pytest.mark.shows("F4")
def test_a_winner_that_does_not_claim_delays_the_next_and_no_more(ways: Coordinators, form: Form, name: str) -> None:
    for node_id in ("dead", "me"):
        form.verb(ways.one, "register_candidate", name, CandidateInfo(node_id))
    before = form.verb(ways.one, "candidates", name).cluster_time
    lease = form.verb(
        ways.other, "acquire_elected", name, FifoStrategy(), node_id="me", wait_time=30, claim_timeout=0.3
    )
    assert lease is not None
    _, me = form.verb(ways.one, "candidates", name)
    assert round(me.last_start - before, 3) >= 0.3
    form.on(lease, "release")


def test_a_candidacy_lasts_until_it_is_closed(ways: Coordinators, form: Form, name: str) -> None:
    with form.verb(ways.one, "keep_candidate", name, CandidateInfo("a"), 0.3) as candidacy:
        began = form.verb(ways.other, "candidates", name).cluster_time
        eventually(lambda: form.verb(ways.other, "candidates", name).cluster_time > began + 0.7, 30.0, "time passes")
        assert (candidacy.name, candidacy.node_id, candidacy.closed) == (name, "a", False)
        # On a busy machine one renewal may be late. Then the candidate registers again.
        eventually(lambda: stands(form, ways.other, name) == ["a"], 10.0, "it stands")
    assert candidacy.closed
    eventually(lambda: not stands(form, ways.other, name), 10.0, "it is unregistered")


@pytest.mark.parametrize("verb", ["register_candidate", "keep_candidate"])
@pytest.mark.shows("F5")
def test_a_bad_candidate_is_refused(ways: Coordinators, form: Form, name: str, verb: str) -> None:
    with pytest.raises(UsageError, match="weight=nan"):
        form.verb(ways.one, verb, name, CandidateInfo("a", weight=float("nan")))
    assert stands(form, ways.one, name) == []
