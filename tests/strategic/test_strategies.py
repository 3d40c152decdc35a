"""Tests that strategies and scorers are deterministic, and never elect a candidate without a finite score."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import tenure
from tenure import strategic
from tenure.strategic import CandidateInfo, Candidates, ElectionResult
from tenure.strategic.scorers import Scorer
from tenure.testing import FakeCoordinator
from tests.strategic.support import candidates_of, dead_candidate

pytestmark = pytest.mark.quick

STRATEGIES: list[strategic.Strategy] = [
    strategic.FifoStrategy(),
    strategic.RankedStrategy(),
    strategic.RandomStrategy(),
    strategic.RandomStrategy(seed=7),
    strategic.WeightedRandomStrategy(),
    strategic.ScoredStrategy(strategic.SuccessRateScorer()),
    strategic.ScoredStrategy(strategic.IdleTimeScorer()),
    strategic.ScoredStrategy(strategic.RecentSuccessScorer()),
    strategic.ScoredStrategy(strategic.WeightScorer()),
    strategic.ScoredStrategy(
        strategic.WeightedScorer((strategic.WeightScorer(), 2.0), (strategic.IdleTimeScorer(), -0.5))
    ),
]

times = st.integers(0, 10**9).map(lambda ms: ms / 1000)
infos = st.builds(
    CandidateInfo,
    st.text(st.characters(min_codepoint=33, max_codepoint=0x2FF), min_size=1, max_size=5),
    weight=st.sampled_from([0.0, 0.5, 1.0, 1.0, 3.0, 1e300, math.nan, math.inf, -1.0]),
    rank=st.integers(-3, 3),
    registered_at=times,
    last_start=st.none() | times,
    last_completion=st.none() | times,
    success_count=st.integers(0, 2**53),
    failure_count=st.integers(0, 2**53),
)
views = st.builds(
    Candidates,
    st.just("job"),
    st.integers(1, 2**53),
    times,
    st.integers(0, 2**53),
    st.lists(infos, unique_by=lambda info: info.node_id, max_size=6).map(tuple),
)


def view(*candidates: CandidateInfo, revision: int = 1, last_token: int = 0) -> Candidates:
    return Candidates("job", revision, 100.0, last_token, candidates)


@pytest.mark.full
@pytest.mark.parametrize("strategy", STRATEGIES, ids=repr)
@given(views)
@settings(max_examples=30)
def test_every_strategy_satisfies_common_invariants(strategy: strategic.Strategy, candidates: Candidates) -> None:
    result = strategy.elect(candidates)
    everybody = {info.node_id: info for info in candidates}
    assert set(result.scores) | set(result.eliminations) == set(everybody)
    assert not set(result.scores) & set(result.eliminations)
    assert all(math.isfinite(score) for score in result.scores.values()), "NaN and infinities are not elected"
    assert result.winner == next(iter(result.scores), None)
    place = {info.node_id: at for at, info in enumerate(candidates)}
    order = [(-score, everybody[who].registered_at, place[who]) for who, score in result.scores.items()]
    assert order == sorted(order), "scores must be in descending order, with ties in order of registration"
    assert [result.place_of(who) for who in result.scores] == list(range(len(order)))
    again = strategy.elect(candidates)
    assert again == result, "the same candidates must give the same result"
    assert list(again.scores) == list(result.scores)


def test_tie_goes_to_earliest_registration() -> None:
    early = [CandidateInfo(who, registered_at=3.0) for who in ("c", "b")]
    result = strategic.RankedStrategy().elect(view(*early, CandidateInfo("a", registered_at=9.0)))
    assert list(result.scores) == ["c", "b", "a"]


def test_fifo_keeps_order_of_registrations_in_same_millisecond(tenure_fake: FakeCoordinator) -> None:
    for who in ("b", "a"):
        dead_candidate(tenure_fake, "job", who)
    registered = candidates_of(tenure_fake, "job")
    assert len({info.registered_at for info in registered}) == 1, "the clock is frozen"
    assert strategic.FifoStrategy().elect(registered).winner == "b"


def test_no_candidates_gives_no_winner() -> None:
    for strategy in STRATEGIES:
        assert strategy.elect(view()) == ElectionResult(None, {}, {})


@pytest.mark.parametrize(
    ("score", "why"),
    [
        (math.nan, "its score is nan"),
        (math.inf, "its score is inf"),
        (-math.inf, "its score is -inf"),
        (10**400, "its score is too large for a float"),
        ("9", "its score has type str, not a number"),
        (None, "its score has type NoneType, not a number"),
        (True, "its score has type bool, not a number"),
    ],
)
@pytest.mark.shows("F5")
def test_invalid_score_eliminates_candidate_with_reason(score: Any, why: str) -> None:
    strategy = strategic.ScoredStrategy(lambda candidate, now: score if candidate.node_id == "bad" else 1.0)
    result = strategy.elect(view(CandidateInfo("bad"), CandidateInfo("good", registered_at=50.0)))
    assert result == ElectionResult("good", {"good": 1.0}, {"bad": why})


@pytest.mark.shows("F5")
def test_scorer_exception_eliminates_only_that_candidate() -> None:
    def scorer(candidate: CandidateInfo, now: float) -> float:
        if candidate.node_id != "good":
            raise KeyError("no such load")
        return 1.0

    result = strategic.ScoredStrategy(scorer).elect(view(CandidateInfo("bad"), CandidateInfo("good")))
    assert result.winner == "good"
    assert result.eliminations == {"bad": "scoring raised KeyError: 'no such load'"}
    assert strategic.ScoredStrategy(scorer).elect(view(CandidateInfo("bad"))).winner is None


def test_keyboard_interrupt_in_scorer_propagates() -> None:
    def scorer(candidate: CandidateInfo, now: float) -> float:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        strategic.ScoredStrategy(scorer).elect(view(CandidateInfo("a")))


def test_random_winner_varies_with_revision_unless_seeded() -> None:
    crowd = [CandidateInfo(f"n{i}") for i in range(4)]
    drawn = {strategic.RandomStrategy().elect(view(*crowd, revision=revision)).winner for revision in range(50)}
    assert drawn == {"n0", "n1", "n2", "n3"}
    drawn = {strategic.RandomStrategy().elect(view(*crowd, last_token=token)).winner for token in range(50)}
    assert drawn == {"n0", "n1", "n2", "n3"}
    assert (
        len({strategic.RandomStrategy(3).elect(view(*crowd, revision=revision)).winner for revision in range(50)}) == 1
    )
    assert len({strategic.RandomStrategy(seed).elect(view(*crowd)).winner for seed in range(50)}) == 4


def test_weighted_random_is_proportional_and_excludes_zero_weight() -> None:
    crowd = [CandidateInfo("light"), CandidateInfo("heavy", weight=3.0), CandidateInfo("none", weight=0.0)]
    results = [strategic.WeightedRandomStrategy().elect(view(*crowd, revision=revision)) for revision in range(2_000)]
    assert 0.71 < sum(result.winner == "heavy" for result in results) / len(results) < 0.79
    assert all("must be positive" in result.eliminations["none"] for result in results)


def test_built_in_scorers_return_expected_values() -> None:
    veteran = CandidateInfo(
        "v", weight=4.0, registered_at=10.0, last_start=60.0, last_completion=80.0, success_count=3, failure_count=1
    )
    novice = CandidateInfo("n", registered_at=90.0)
    busy = replace(veteran, last_start=95.0)
    assert strategic.SuccessRateScorer()(veteran, 100.0) == pytest.approx(4 / 6)
    assert strategic.SuccessRateScorer()(novice, 100.0) == 0.5
    assert [strategic.IdleTimeScorer()(who, 100.0) for who in (veteran, novice, busy)] == [20.0, 10.0, 5.0]
    assert strategic.IdleTimeScorer()(novice, 80.0) == 0.0
    assert strategic.RecentSuccessScorer(20.0)(veteran, 100.0) == pytest.approx(4 / 6 / 2)
    assert strategic.RecentSuccessScorer()(novice, 100.0) == 0.0
    assert strategic.WeightScorer()(veteran, 100.0) == 4.0
    mixed = strategic.WeightedScorer((strategic.WeightScorer(), 2.0), (strategic.IdleTimeScorer(), -0.1))
    assert mixed(veteran, 100.0) == pytest.approx(6.0)


def _constant_scorer(number: float) -> Scorer:
    return lambda candidate, cluster_time: number


@pytest.mark.parametrize(
    ("numbers", "total"),
    [
        ([0.1] * 10, 0.9999999999999999),
        ([1e16, 1.0, -1e16], 0.0),
        ([1e308, 1e308, -1e308], math.inf),
        ([math.inf, -math.inf], math.nan),
        ([math.nan, 1.0], math.nan),
        ([2**70, 1], 2**70 + 1),
    ],
)
@pytest.mark.shows("F5")
def test_weighted_score_is_identical_across_python_versions(numbers: list[float], total: float) -> None:
    scorer = strategic.WeightedScorer(*((_constant_scorer(number), 1) for number in numbers))
    assert repr(scorer(CandidateInfo("a"), 0.0)) == repr(total)
    result = strategic.ScoredStrategy(scorer).elect(view(CandidateInfo("a")))
    assert (result.winner is not None) == math.isfinite(total)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: strategic.RecentSuccessScorer(0), "half_life=0 s"),
        (lambda: strategic.RecentSuccessScorer(math.inf), "half_life=inf s"),
        (lambda: strategic.RecentSuccessScorer(math.nan), "half_life=nan s"),
        (lambda: strategic.RecentSuccessScorer(10**400), "half_life=1000"),
        (lambda: strategic.WeightedScorer((strategic.WeightScorer(), 10**400)), "factor 1000"),
        (lambda: strategic.WeightedScorer((strategic.WeightScorer(), 10**5000)), "factor an int"),
        (lambda: strategic.WeightedScorer((strategic.WeightScorer, 1.0)), r"expects \(scorer, factor\)"),  # type: ignore[arg-type]
        (lambda: strategic.ScoredStrategy(strategic.SuccessRateScorer), "scorer must .* got the class"),  # type: ignore[arg-type]
        (strategic.WeightedScorer, "at least one scorer"),
        (lambda: strategic.WeightedScorer((strategic.WeightScorer(), math.nan)), "factor nan"),
        (lambda: strategic.WeightedScorer((1, 2.0)), r"expects \(scorer, factor\)"),  # type: ignore[arg-type]
        (lambda: strategic.ScoredStrategy(3), "scorer must .* got int"),  # type: ignore[arg-type]
        (lambda: strategic.RandomStrategy(1.5), "seed must be an integer, got float"),  # type: ignore[arg-type]
    ],
)
def test_constructor_rejects_invalid_argument(make: Any, message: str) -> None:
    with pytest.raises(tenure.UsageError, match=message):
        make()
