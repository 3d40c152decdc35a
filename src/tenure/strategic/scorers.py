"""Scorers for ``ScoredStrategy``: functions that rate a candidate with a number, where higher is better.

A scorer must depend only on its arguments, so that every process computes the same score.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from tenure.core import arguments
from tenure.electors.candidates.values import CandidateInfo
from tenure.runtime.errors import UsageError

# A scorer takes a candidate and the current time as a Unix timestamp on the backend's clock.
Scorer: TypeAlias = Callable[[CandidateInfo, float], float]


@dataclass(frozen=True)
class SuccessRateScorer:
    """Scores a candidate by its fraction of successful runs, between 0 and 1.

    One success and one failure are added to the counts, so a new candidate scores 0.5.

    >>> SuccessRateScorer()(CandidateInfo("a", success_count=8, failure_count=0), 0.0)
    0.9
    """

    def __call__(self, candidate: CandidateInfo, cluster_time: float) -> float:
        return (candidate.success_count + 1) / (candidate.success_count + candidate.failure_count + 2)


@dataclass(frozen=True)
class IdleTimeScorer:
    """Scores a candidate by the seconds since it last started work, finished work or registered.

    The candidate that has been idle the longest wins.

    >>> IdleTimeScorer()(CandidateInfo("a", registered_at=10.0, last_start=20.0, last_completion=25.0), 60.0)
    35.0
    """

    def __call__(self, candidate: CandidateInfo, cluster_time: float) -> float:
        timestamps = (candidate.registered_at, candidate.last_start, candidate.last_completion)
        return max(0.0, cluster_time - max(timestamp for timestamp in timestamps if timestamp is not None))


@dataclass(frozen=True)
class RecentSuccessScorer:
    """Scores a candidate by its success rate, halved for every ``half_life`` since it last finished work.

    A candidate that has never finished any work scores 0.

    Args:
        half_life: a positive number of seconds.

    >>> RecentSuccessScorer(half_life=60)(CandidateInfo("a", last_completion=40.0, success_count=8), 100.0)
    0.45
    """

    half_life: float = 3600.0

    def __post_init__(self) -> None:
        if not _is_number(self.half_life) or not 0 < self.half_life <= sys.float_info.max:
            raise UsageError(
                f"half_life={arguments.shown(self.half_life)} s is out of range", "pass a positive number of seconds"
            )

    def __call__(self, candidate: CandidateInfo, cluster_time: float) -> float:
        if candidate.last_completion is None:
            return 0.0
        age_s = max(0.0, cluster_time - candidate.last_completion)
        return SuccessRateScorer()(candidate, cluster_time) * math.pow(0.5, age_s / self.half_life)


@dataclass(frozen=True)
class WeightScorer:
    """Scores a candidate by its weight.

    >>> WeightScorer()(CandidateInfo("a", weight=2.5), 0.0)
    2.5
    """

    def __call__(self, candidate: CandidateInfo, cluster_time: float) -> float:
        return candidate.weight


class WeightedScorer:
    """Combines other scorers into a weighted sum.

    Choose the factors with the scorers' scales in mind: rates are between 0 and 1, while idle times are in seconds.

    Args:
        parts: one or more ``(scorer, factor)`` pairs. Factors must be finite, and may be negative.

    >>> WeightedScorer((WeightScorer(), 2.0), (SuccessRateScorer(), 10.0))(CandidateInfo("a", weight=3.0), 0.0)
    11.0
    """

    def __init__(self, *parts: tuple[Scorer, float]) -> None:
        if not parts:
            raise UsageError("WeightedScorer needs at least one scorer", "pass one or more (scorer, factor) pairs")
        for part in parts:
            if not isinstance(part, tuple) or len(part) != 2 or not is_scorer(part[0]):
                raise UsageError(
                    f"WeightedScorer expects (scorer, factor) pairs, got {part!r}", "pass a callable and a number"
                )
            if not _is_number(part[1]) or not abs(part[1]) <= sys.float_info.max:
                raise UsageError(
                    f"the factor {arguments.shown(part[1])} of WeightedScorer is not a finite number",
                    "pass a number such as 0.5",
                )
        self._parts = parts

    def __call__(self, candidate: CandidateInfo, cluster_time: float) -> float:
        # Avoid ``sum``, whose rounding changed in Python 3.12, because every process must compute the same score.
        total: float = 0
        for scorer, factor in self._parts:
            total += factor * scorer(candidate, cluster_time)
        return total

    def __repr__(self) -> str:
        return f"WeightedScorer({', '.join(map(repr, self._parts))})"


def is_scorer(value: object) -> bool:
    """Return whether ``value`` is callable. Classes are rejected, since passing one instead of an instance is a bug."""
    return callable(value) and not isinstance(value, type)


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)
