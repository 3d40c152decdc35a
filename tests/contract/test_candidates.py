"""Tests for strategic elections on every kind of coordinator."""

from __future__ import annotations

from unittest import mock

import pytest

from tenure.core.limits import NAME_MAX_BYTES
from tenure.electors.candidates import candidate
from tenure.strategic import ElectionResult, FifoStrategy
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import TIMEOUT_S, ThreadCall
from tests.strategic.support import candidate_ids, standing
from tests.support import eventually

pytestmark = pytest.mark.quick


def test_candidate_is_visible_to_all_clients_until_it_closes(pair: CoordinatorPair, name: str) -> None:
    name = name.ljust(NAME_MAX_BYTES, "x")
    with standing(pair.other, name, "b") as other:
        with standing(pair.one, name, "a", weight=2.5, rank=-1, metadata={"zone": "eu"}):
            b, a = view = other.candidates(name)
            assert other.elect(name) == ElectionResult("a", {"a": 1.0, "b": 0.0}, {})
        assert (a.node_id, a.weight, a.rank, a.metadata) == ("a", 2.5, -1, {"zone": "eu"})
        assert (a.last_start, a.last_completion, a.success_count, a.failure_count) == (None, None, 0, 0)
        assert b.registered_at <= a.registered_at <= view.cluster_time
        eventually(lambda: candidate_ids(pair.other, name) == ["b"], TIMEOUT_S)


@pytest.mark.shows("F5")
def test_winner_runs_and_keeps_its_position_while_its_outcomes_are_counted(pair: CoordinatorPair, name: str) -> None:
    with (
        standing(pair.one, name, "first", strategy=FifoStrategy()) as first,
        standing(pair.other, name, "second", strategy=FifoStrategy()) as second,
    ):
        assert second.run_if_leader(name, int) is None
        first.run_if_leader_result(name, lambda: 1 / 0)
        for _ in range(2):
            with first.leading(name):
                pass
        counts = [(info.node_id, info.success_count, info.failure_count) for info in second.candidates(name)]
        assert counts == [("first", 2, 1), ("second", 0, 0)]


@pytest.mark.shows("F4")
def test_only_one_lease_is_granted_when_strategies_disagree(pair: CoordinatorPair, name: str) -> None:
    with (
        standing(pair.one, name, "oldest", rank=1, strategy=FifoStrategy()) as oldest,
        standing(pair.other, name, "best") as best,
    ):
        with oldest.leading(name):
            assert best.run_if_leader(name, int) is None
        assert best.run_if_leader(name, int) == 0


@pytest.mark.shows("F4")
def test_runner_up_leads_after_the_claim_timeout(pair: CoordinatorPair, name: str) -> None:
    with (
        standing(pair.one, name, "idle", ttl=600),
        standing(pair.other, name, "next", wait_time=30, claim_timeout=0.3) as elector,
    ):
        before = pair.other.monotonic()
        assert elector.run_if_leader(name, pair.other.monotonic) >= before + 0.3


@pytest.mark.shows("F4")
def test_free_slots_go_to_the_best_candidates_that_hold_none(pair: CoordinatorPair, name: str) -> None:
    a, b, c = (standing(pair.one, name, node_id, rank=rank, max_leaders=2) for rank, node_id in enumerate("abc"))
    with a, b, c:
        assert c.run_if_leader(name, int) is None
        with b.leading(name):
            assert c.run_if_leader(name, int) is None, "the other slot is kept for a"
            with a.leading(name):
                assert [info.leading for info in c.candidates(name)] == [True, True, False]
            a.close()
            eventually(lambda: candidate_ids(pair.one, name) == ["b", "c"], TIMEOUT_S)
            assert b.run_if_leader(name, int) is None, "one slot each"
            assert c.run_if_leader(name, int) == 0


def test_release_wakes_a_waiting_candidate(pair: CoordinatorPair, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(candidate, "POLL_S", 600)
    backend = pair.other._backend
    sleeps = mock.Mock(wraps=backend.lease_changed)
    monkeypatch.setattr(backend, "lease_changed", sleeps)
    with standing(pair.other, name, "a", wait_time=600) as elector:
        with pair.one.acquire(name, lease_time=200):
            waiting = ThreadCall(lambda: elector.run_if_leader(name, int))
            eventually(lambda: sleeps.call_count >= 2, TIMEOUT_S)
            pair.other.state(name)
        assert waiting.result() == 0


@pytest.mark.shows("O28")
def test_candidates_of_another_client_end_no_lease(pair: CoordinatorPair, name: str) -> None:
    with standing(pair.one, name, "a") as holder, holder.leading(name) as lease:
        with standing(pair.other, name, "a"), standing(pair.other, name, "better", rank=-1) as better:
            assert better.elect(name).winner == "better"
            assert better.run_if_leader(name, int) is None
        assert pair.other.state(name, consistent=True).leader.token == lease.token
