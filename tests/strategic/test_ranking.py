"""Table tests for whose turn it is in a strategic election, and for which leader yields."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tenure.electors.candidates.ranking import preemption_in, turn_of
from tenure.strategic import CandidateInfo, Candidates, RankedStrategy, ScoredStrategy

NOW = 100.0


def view(*described: str, **changes: CandidateInfo) -> Candidates:
    """Build candidates from words such as ``a1``, for rank 1. A ``*`` marks a leader, and a ``?`` a silent one."""
    infos = [
        CandidateInfo(word[0], rank=int(word[1]), seen_at=None if "?" in word else NOW, leading="*" in word)
        for word in described
    ]
    return Candidates("job", 1, NOW, 0, (*infos, *changes.values()))


@pytest.mark.parametrize(
    ("candidates", "free", "expected"),
    [
        ("m1 a2", 1, (0, "")),
        ("a1 b2 m3", 1, (2, "ab")),
        ("a1 b2 m3", 2, (1, "ab")),
        ("a1 b2 m3", 3, (0, "")),
        ("a1* b2 m3 c4", 1, (1, "b")),
        ("a1? m2", 1, (0, "")),
        ("a1 m2?", 1, (1, "a")),
        ("m1* a2", 1, None),
        ("a1", 1, None),
    ],
)
def test_turn(candidates: str, free: int, expected: tuple[int, str] | None) -> None:
    turn = turn_of(RankedStrategy(), view(*candidates.split()), "m", free)
    assert (turn and (turn.place, "".join(sorted(turn.passed)))) == expected


def test_choice_says_why_better_candidates_do_not_lead() -> None:
    turn = turn_of(RankedStrategy(), view("a1*", "b2?", "m3", "c4"), "m", 1)
    assert turn is not None
    assert turn.choice == (
        "RankedStrategy put m (rank 3) in place 3 of 4 candidates. a already led. b did not claim the lease."
    )


@pytest.mark.parametrize(
    ("candidates", "max_leaders", "steps_down"),
    [
        ("m2* a1", 1, True),
        ("a2 m2*", 1, False),
        ("m2* a1?", 1, False),
        ("m3* b2* a1", 2, True),
        ("m2* b3* a1", 2, False),
        ("b2* m2* a1", 2, True),
        ("m2* b2* a1", 2, False),
        ("m3* a1", 2, False),
        ("m3* a1*", 2, False),
    ],
)
def test_only_the_worst_leader_yields_to_a_strictly_better_standby(
    candidates: str, max_leaders: int, steps_down: bool
) -> None:
    assert (preemption_in(RankedStrategy(), view(*candidates.split()), "m", max_leaders, 30) is None) == steps_down


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        ({"registered_at": 70.0}, None),
        ({"registered_at": 80.0}, 10.0),
        ({"last_completion": 90.0}, 20.0),
        ({"registered_at": 60.0, "seen_at": 89.0}, 0.0),
    ],
)
def test_waiting_counts_from_the_last_work_to_the_last_sign_of_life(
    times: dict[str, Any], expected: float | None
) -> None:
    better = replace(CandidateInfo("a", rank=1, seen_at=NOW), **times)
    assert preemption_in(RankedStrategy(), view("m2*", a=better), "m", 1, 30) == expected


def test_leader_that_became_ineligible_yields() -> None:
    strategy = ScoredStrategy(lambda candidate, _: 1 / candidate.rank)
    assert preemption_in(strategy, view("m0*", "b9*", "a5"), "m", 2, 30) is None
