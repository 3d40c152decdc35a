"""Tests for candidates over time: renewals, outages, crashes and closing."""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
from tenure.core import arguments
from tenure.core.limits import TOKEN_MAX
from tenure.electors.candidates.candidate import PASSED_MAX, StrategicCandidate
from tenure.electors.candidates.roster import ENTRIES, CandidateEntry
from tenure.electors.candidates.values import CANDIDATE_METADATA_MAX_BYTES, CandidateInfo
from tenure.runtime import logs
from tenure.runtime.steps import without_loop
from tenure.strategic import IdleTimeScorer, RankedStrategy, ScoredStrategy
from tenure.testing import FakeCoordinator
from tests.strategic.support import candidate_ids, dead_candidate, standing
from tests.support import eventually

NAME = "job"


def runs(elector: tenure.StrategicLeaderElector) -> bool:
    return elector.run_if_leader(NAME, int) is not None


@pytest.mark.shows("F4")
def test_candidate_that_let_its_turn_pass_is_passed_over_until_it_renews(tenure_fake: FakeCoordinator) -> None:
    with standing(tenure_fake, NAME, "idle", ttl=90), standing(tenure_fake, NAME, "next", claim_timeout=5) as elector:
        assert not runs(elector)
        tenure_fake.clock.advance(4)
        assert not runs(elector)
        tenure_fake.clock.advance(1)
        assert [runs(elector) for _ in range(3)] == [True] * 3
        assert [info.node_id for info in elector.candidates(NAME) if info.seen_at is None] == ["idle"]
        tenure_fake.clock.advance(30)
        assert not runs(elector)


def test_script_that_cannot_wait_passes_a_better_candidate_only_if_it_is_idle(tenure_fake: FakeCoordinator) -> None:
    def script_runs_after(seconds: int) -> bool:
        tenure_fake.clock.advance(seconds)
        options = tenure.ElectionOptions(wait_time=0)
        with tenure.StrategicLeaderElector(tenure_fake, options, claim_timeout=5) as elector:
            return runs(elector)

    with standing(tenure_fake, NAME, "better") as better:
        for _ in range(2):
            assert not script_runs_after(4)
            assert script_runs_after(2)
            assert script_runs_after(60)
            assert runs(better)


def test_each_term_of_the_winner_restarts_the_wait_of_the_runner_up(tenure_fake: FakeCoordinator) -> None:
    with standing(tenure_fake, NAME, "a") as winner, standing(tenure_fake, NAME, "b", claim_timeout=5) as runner_up:
        for _ in range(3):
            assert not runs(runner_up)
            assert runs(winner)
            tenure_fake.clock.advance(10)


def test_dead_candidate_is_passed_over_once_its_renewal_is_overdue(tenure_fake: FakeCoordinator) -> None:
    dead_candidate(tenure_fake, NAME, "dead", ttl=30)
    with standing(tenure_fake, NAME, "alive") as elector:
        tenure_fake.clock.advance(14)
        assert not runs(elector)
        tenure_fake.clock.advance(2)
        assert runs(elector)
        tenure_fake.clock.advance(60)
        assert candidate_ids(tenure_fake, NAME) == ["alive"]


def test_idle_time_makes_the_candidates_take_turns(tenure_fake: FakeCoordinator) -> None:
    electors = [standing(tenure_fake, NAME, node_id, strategy=ScoredStrategy(IdleTimeScorer())) for node_id in "abc"]
    winners = ""
    for _ in range(6):
        tenure_fake.clock.advance(1)
        winners += next(filter(runs, electors)).node_id
    assert winners == "abcabc"


def test_order_of_registration_does_not_depend_on_clocks(tenure_fake: FakeCoordinator) -> None:
    with standing(tenure_fake, NAME, "first") as elector, dead_candidate(tenure_fake, NAME, "slow", registered_at=1):
        assert elector.elect(NAME).winner == "first"


@pytest.mark.shows("F5")
def test_idle_candidate_registers_again_after_an_outage_with_its_counters(tenure_fake: FakeCoordinator) -> None:
    def counts() -> list[int]:
        tenure_fake.clock.advance(1)
        return [info.success_count for info in elector.candidates(NAME)]

    with standing(tenure_fake, NAME, "a") as elector:
        assert runs(elector)
        for _ in range(2):
            with tenure_fake.outage():
                tenure_fake.clock.advance(60)
            eventually(lambda: counts() == [1], 30)


@pytest.mark.shows("F5")
def test_late_outcome_does_not_revive_a_candidate(tenure_fake: FakeCoordinator) -> None:
    elector = standing(tenure_fake, NAME, "a")
    elector.run_if_leader(NAME, elector.close)
    tenure_fake.clock.advance(0)
    assert candidate_ids(tenure_fake, NAME) == []


def test_two_racing_callers_with_one_node_id_get_one_slot(tenure_fake: FakeCoordinator) -> None:
    class Overtaken(RankedStrategy):
        def elect(self, candidates: Any, /) -> Any:
            tenure_fake.acquire(NAME, max_leaders=2, node_id="a")
            return super().elect(candidates)

    assert not runs(standing(tenure_fake, NAME, "a", max_leaders=2, strategy=Overtaken()))
    tenure_fake.clock.advance(0)
    assert tenure_fake.group_state(NAME).active_count == 1


def test_slot_is_released_if_the_check_for_an_earlier_one_fails(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unavailable(*args: object) -> bool:
        raise tenure.Unavailable("no response", "try again")

    monkeypatch.setattr(StrategicCandidate, "_has_earlier_slot", unavailable)
    candidate = StrategicCandidate(tenure_fake, NAME, CandidateInfo("a"), RankedStrategy())
    with pytest.raises(tenure.Unavailable, match="no response"):
        without_loop(candidate.acquire({"wait_time": 0, "max_leaders": 2, "auto_extend": True}))
    tenure_fake.clock.advance(0)
    assert tenure_fake.group_state(NAME).active_count == 0
    candidate.close()


def test_closing_the_elector_ends_its_wait(tenure_fake: FakeCoordinator) -> None:
    def has_ended() -> bool:
        tenure_fake.clock.advance(1)
        return waiting.done()

    tenure_fake.acquire(NAME, lease_time=86_400)
    with ThreadPoolExecutor() as pool:
        with tenure.StrategicLeaderElector(tenure_fake, tenure.ElectionOptions(wait_time=86_400)) as elector:
            waiting = pool.submit(runs, elector)
            eventually(lambda: elector.candidates(NAME), 30)
        eventually(has_ended, 30)
    assert not waiting.result()


def test_closing_the_coordinator_withdraws_its_candidates_quietly(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "tenure")
    with tenure.local() as coordinator:
        elector = standing(coordinator, NAME, "a")
    logs.flush(30)
    assert "tenure.candidate" not in caplog.text
    elector.close()


def test_listings_and_watches_only_show_candidates_on_request(tenure_fake: FakeCoordinator) -> None:
    with tenure_fake.watch() as watch, standing(tenure_fake, NAME, "a") as elector, elector.leading(NAME):
        assert getattr(next(watch), "name", None) == NAME
        assert [lease.name for lease in tenure_fake.leases()] == [NAME]
        assert [lease.name for lease in tenure_fake.leases("tenure.candidate/")] == ["tenure.candidate/job"]


@pytest.mark.parametrize("fields", [{"rank": "high"}, {"metadata": 1}, {"passed": [[]]}, {"position": None}])
def test_malformed_candidate_does_not_hide_the_others(tenure_fake: FakeCoordinator, fields: Any) -> None:
    dead_candidate(tenure_fake, NAME, "malformed", **fields)
    dead_candidate(tenure_fake, NAME, "newer", added_later=1)
    assert candidate_ids(tenure_fake, NAME) == ["newer"]


def test_largest_candidate_fits_into_a_lease(tenure_fake: FakeCoordinator) -> None:
    metadata = {"a": "x" * (CANDIDATE_METADATA_MAX_BYTES - len('{"a":""}'))}
    assert runs(standing(tenure_fake, NAME, "a", metadata=metadata))
    with pytest.raises(tenure.UsageError, match="too large"):
        standing(tenure_fake, NAME, "a", metadata={"aa": metadata["a"]})
    at = 1e10 / 3
    most = TOKEN_MAX
    entry = CandidateEntry(
        604_799.999, 1e-300 / 3, -most, metadata, at, most, most, at, at, most, most, (most,) * PASSED_MAX
    )
    assert ENTRIES.load(arguments.read_metadata(arguments.metadata(ENTRIES.dump(entry)))) == entry
