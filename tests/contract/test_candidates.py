"""Tests for candidate registration and strategic elections on every kind of coordinator."""

from __future__ import annotations

from typing import Any

import pytest

import tenure
import tenure.strategic
from tenure import UsageError
from tenure.core.values import Outcome
from tenure.strategic import CandidateInfo, FifoStrategy, RankedStrategy
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import Form
from tests.support import eventually

pytestmark = pytest.mark.needs("candidates")


def candidate_ids(form: Form, coordinator: Any, name: str) -> list[str]:
    return [info.node_id for info in form.call(coordinator, "candidates", name)]


def test_candidate_is_visible_to_all_clients_until_unregistered(pair: CoordinatorPair, form: Form, name: str) -> None:
    form.call(pair.one, "register_candidate", name, CandidateInfo("a", weight=2.5, rank=-1, metadata={"zone": "eu"}))
    form.call(pair.other, "register_candidate", name, CandidateInfo("b"))
    view = form.call(pair.other, "candidates", name)
    a, b = view
    assert (a.node_id, a.weight, a.rank, a.metadata) == ("a", 2.5, -1, {"zone": "eu"})
    assert (a.last_start, a.last_completion, a.success_count, a.failure_count) == (None, None, 0, 0)
    assert a.registered_at <= b.registered_at <= view.cluster_time
    form.call(pair.other, "register_candidate", name, CandidateInfo("b"), 60)
    assert form.call(pair.one, "candidates", name).revision == view.revision, "a refresh must not count as a change"
    form.call(pair.other, "unregister_candidate", name, "a")
    after = form.call(pair.one, "candidates", name)
    assert ([info.node_id for info in after], after.revision > view.revision) == (["b"], True)
    form.call(pair.one, "unregister_candidate", name, "nobody")
    form.call(pair.one, "unregister_candidate", name, "b")


def test_only_if_absent_does_not_overwrite_candidate(pair: CoordinatorPair, form: Form, name: str) -> None:
    def register(coordinator: Any, rank: int, **more: Any) -> bool:
        registered: bool = form.call(
            coordinator, "register_candidate", name, CandidateInfo("a", rank=rank, metadata={"n": rank}), **more
        )
        return registered

    assert register(pair.one, 1, only_if_absent=True) is True
    assert register(pair.other, 1, only_if_absent=True) is False
    assert register(pair.other, 2, only_if_absent=True) is False
    (a,) = form.call(pair.other, "candidates", name)
    assert (a.rank, a.metadata) == (1, {"n": 1})
    assert register(pair.other, 3) is True
    assert [info.rank for info in form.call(pair.one, "candidates", name)] == [3]
    form.call(pair.one, "unregister_candidate", name, "a")
    assert register(pair.other, 4, only_if_absent=True) is True
    form.call(pair.one, "unregister_candidate", name, "a")


def test_candidate_expires_unless_refreshed(pair: CoordinatorPair, form: Form, name: str) -> None:
    form.call(pair.one, "register_candidate", name, CandidateInfo("a"), 0.1)
    eventually(lambda: not candidate_ids(form, pair.other, name), 10.0, "the candidate expires")


def test_elect_returns_scores_without_granting_lease(pair: CoordinatorPair, form: Form, name: str) -> None:
    for node_id, rank in (("a", 2), ("b", 1)):
        form.call(pair.one, "register_candidate", name, CandidateInfo(node_id, rank=rank))
    result = form.call(pair.other, "elect", name, RankedStrategy())
    assert result == tenure.strategic.ElectionResult("b", {"b": -1.0, "a": -2.0}, {})
    assert form.is_free(pair.one, name)


def test_winner_acquires_lease_and_outcome_is_recorded(pair: CoordinatorPair, form: Form, name: str) -> None:
    for node_id in ("a", "b"):
        form.call(pair.one, "register_candidate", name, CandidateInfo(node_id))
    second = {"node_id": "b", "claim_timeout": 600}
    assert form.call(pair.other, "acquire_elected", name, RankedStrategy(), **second) is None
    lease = form.call(pair.one, "acquire_elected", name, RankedStrategy(), node_id="a")
    assert lease.node_id == "a"
    assert form.call(pair.other, "acquire_elected", name, RankedStrategy(), node_id="b", claim_timeout=0) is None, (
        "held"
    )
    form.on(lease, "release", Outcome.FAILED)
    a, b = form.call(pair.other, "candidates", name)
    assert (a.success_count, a.failure_count, b.failure_count) == (0, 1, 0)
    assert a.registered_at <= a.last_start <= a.last_completion


@pytest.mark.shows("F4")
def test_only_one_lease_is_granted_when_strategies_disagree(pair: CoordinatorPair, form: Form, name: str) -> None:
    class AlwaysElectSelf:
        def __init__(self, node_id: str) -> None:
            self._node_id = node_id

        def elect(self, candidates: tenure.strategic.Candidates, /) -> tenure.strategic.ElectionResult:
            return tenure.strategic.ElectionResult(self._node_id, {self._node_id: 0.0})

    for node_id in ("a", "b"):
        form.call(pair.one, "register_candidate", name, CandidateInfo(node_id))
    calls = [
        form.start_call(coordinator, "acquire_elected", name, AlwaysElectSelf(node_id), node_id=node_id)
        for coordinator, node_id in ((pair.one, "a"), (pair.other, "b"))
    ]
    (lease,) = [lease for call in calls if (lease := call.result()) is not None]
    form.on(lease, "release")


@pytest.mark.shows("F4")
def test_runner_up_acquires_lease_after_claim_timeout(pair: CoordinatorPair, form: Form, name: str) -> None:
    for node_id in ("dead", "me"):
        form.call(pair.one, "register_candidate", name, CandidateInfo(node_id))
    before = form.call(pair.one, "candidates", name).cluster_time
    lease = form.call(
        pair.other, "acquire_elected", name, FifoStrategy(), node_id="me", wait_time=30, claim_timeout=0.3
    )
    assert lease is not None
    _, me = form.call(pair.one, "candidates", name)
    assert round(me.last_start - before, 3) >= 0.3
    form.on(lease, "release")


def test_candidate_that_let_its_turn_pass_is_passed_over_until_it_renews(
    pair: CoordinatorPair, form: Form, name: str
) -> None:
    def acquire(**more: Any) -> Any:
        return form.call(pair.other, "acquire_elected", name, FifoStrategy(), node_id="me", **more)

    for node_id in ("silent", "me", "worse"):
        form.call(pair.one, "register_candidate", name, CandidateInfo(node_id), 600)
    form.on(acquire(wait_time=30, claim_timeout=0.05), "release")
    assert [info.node_id for info in form.call(pair.one, "candidates", name) if info.seen_at is None] == ["silent"]
    form.on(acquire(claim_timeout=600), "release")
    form.call(pair.one, "register_candidate", name, CandidateInfo("silent"), 600)
    assert acquire(claim_timeout=600) is None


@pytest.mark.shows("F4")
def test_free_slots_go_to_the_best_candidates_that_hold_none(pair: CoordinatorPair, form: Form, name: str) -> None:
    def acquire(node_id: str) -> Any:
        return form.call(
            pair.other, "acquire_elected", name, RankedStrategy(), node_id=node_id, max_leaders=2, claim_timeout=600
        )

    for rank, node_id in enumerate("abc"):
        form.call(pair.one, "register_candidate", name, CandidateInfo(node_id, rank=rank), 600)
    assert acquire("c") is None
    b = acquire("b")
    assert (acquire("b"), acquire("c")) == (None, None), "the other slot is kept for a"
    a = acquire("a")
    assert (b.slot, a.slot, acquire("c")) == (0, 1, None)
    assert [info.leading for info in form.call(pair.one, "candidates", name)] == [True, True, False]
    form.call(pair.one, "unregister_candidate", name, "b")
    form.on(b, "release")
    assert acquire("a") is None, "one slot each"
    form.on(acquire("c"), "release")
    form.on(a, "release")


def test_candidate_whose_process_ended_is_passed_over(pair: CoordinatorPair, form: Form, name: str) -> None:
    for node_id in ("dead", "me"):
        form.call(pair.one, "register_candidate", name, CandidateInfo(node_id), 600)
    form.on(
        form.call(pair.one, "acquire_elected", name, FifoStrategy(), node_id="dead"), "release", Outcome.PROCESS_ENDED
    )
    form.on(form.call(pair.other, "acquire_elected", name, FifoStrategy(), node_id="me", claim_timeout=600), "release")


def test_candidacy_is_renewed_until_closed(pair: CoordinatorPair, form: Form, name: str) -> None:
    with form.call(pair.one, "keep_candidate", name, CandidateInfo("a"), 0.3) as candidacy:
        began = form.call(pair.other, "candidates", name).cluster_time
        eventually(lambda: form.call(pair.other, "candidates", name).cluster_time > began + 0.7, 30.0, "time passes")
        assert (candidacy.name, candidacy.node_id, candidacy.closed) == (name, "a", False)
        # On a busy machine a renewal may be late, in which case the candidate registers again.
        eventually(lambda: candidate_ids(form, pair.other, name) == ["a"], 10.0, "the candidate is registered")
    assert candidacy.closed
    eventually(lambda: not candidate_ids(form, pair.other, name), 10.0, "the candidate is unregistered")


@pytest.mark.parametrize("operation", ["register_candidate", "keep_candidate"])
@pytest.mark.shows("F5")
@pytest.mark.parametrize("pair", ["local"], indirect=True)
def test_invalid_candidate_is_rejected(pair: CoordinatorPair, form: Form, name: str, operation: str) -> None:
    with pytest.raises(UsageError, match="weight=nan"):
        form.call(pair.one, operation, name, CandidateInfo("a", weight=float("nan")))
    assert candidate_ids(form, pair.one, name) == []
