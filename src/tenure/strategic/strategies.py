"""The built-in strategies for choosing a leader among candidates.

A strategy depends only on the snapshot of candidates that it is given, so all processes with the same snapshot choose
the same leader.
"""

from __future__ import annotations

import hashlib
import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from operator import itemgetter
from typing import ClassVar, Final

from tenure.electors.candidates.values import CandidateInfo, Candidates
from tenure.electors.candidates.values import ElectionResult as ElectionResult
from tenure.electors.candidates.values import Strategy as Strategy
from tenure.runtime.errors import UsageError
from tenure.runtime.masking import describe
from tenure.strategic.scorers import Scorer, is_scorer

_HASH_BYTES: Final = 8


class _Scoring(ABC):
    """Base class of strategies that elect the highest score. Ties go to the candidate that registered first."""

    def elect(self, candidates: Candidates, /) -> ElectionResult:
        """Rank the candidates. A candidate is eliminated if scoring it raises or does not return a finite number.

        >>> first, second = CandidateInfo("b", registered_at=1.0), CandidateInfo("a", registered_at=5.0)
        >>> FifoStrategy().elect(Candidates("job", 2, 9.0, 0, (first, second)))
        ElectionResult(winner='b', scores={'b': -1.0, 'a': -5.0}, eliminations={})
        """
        scored: list[tuple[float, float, str]] = []
        eliminations: dict[str, str] = {}
        for candidate in candidates:
            try:
                score = self._score(candidate, candidates)
            except Exception as error:
                eliminations[candidate.node_id] = f"scoring raised {describe(error)}"
                continue
            problem = _score_problem(score)
            if problem:
                eliminations[candidate.node_id] = problem
            else:
                scored.append((-score, candidate.registered_at, candidate.node_id))
        # The sort is stable, so candidates that registered in the same millisecond stay in registration order.
        scored.sort(key=itemgetter(0, 1))
        # Subtract from 0.0 instead of negating, so that a score of zero is not displayed as -0.0.
        scores = {node_id: 0.0 - negative for negative, _, node_id in scored}
        return ElectionResult(next(iter(scores), None), scores, eliminations)

    @abstractmethod
    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float: ...


def _score_problem(score: object) -> str:
    """Return why ``score`` is invalid, or an empty string if it is a finite number."""
    if isinstance(score, bool) or not isinstance(score, (int, float)):
        return f"its score has type {type(score).__name__}, not a number"
    try:
        return "" if math.isfinite(score) else f"its score is {float(score)}"
    except OverflowError:
        return "its score is too large for a float"


@dataclass(frozen=True)
class FifoStrategy(_Scoring):
    """Elects the candidate that registered first. Scores are ``-registered_at``."""

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        return -candidate.registered_at


@dataclass(frozen=True)
class RankedStrategy(_Scoring):
    """Elects the candidate with the lowest rank. Scores are ``-rank``."""

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        return -candidate.rank


@dataclass(frozen=True)
class RandomStrategy(_Scoring):
    """Elects a candidate uniformly at random, with a new draw whenever the lease is granted or the candidates change.

    Args:
        seed: an integer that fixes the order of the node ids, so that it is the same in every election. By default the
            draw is derived from the snapshot of candidates, so all processes still agree on it.
    """

    is_random: ClassVar[bool] = True
    seed: int | None = None

    def __post_init__(self) -> None:
        if self.seed is not None and type(self.seed) is not int:
            raise UsageError(
                f"seed must be an integer, got {type(self.seed).__name__}", "omit it to get a new draw each time"
            )

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        return _draw(candidate, candidates, self.seed)


@dataclass(frozen=True)
class WeightedRandomStrategy(_Scoring):
    """Elects a candidate at random, with a probability proportional to its weight. A weight of 0 is never elected.

    The ranking is a weighted sample without replacement (Efraimidis and Spirakis, "Weighted random sampling with a
    reservoir").
    """

    is_random: ClassVar[bool] = True

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        weight = candidate.weight
        if not weight > 0 or math.isinf(weight):
            raise ValueError(f"the weight must be positive and finite, got {weight}")
        return math.log(_draw(candidate, candidates, None)) / weight


@dataclass(frozen=True)
class ScoredStrategy(_Scoring):
    """Elects the candidate to which ``scorer`` gives the highest score.

    Args:
        scorer: a function ``(candidate, cluster_time) -> number``. See ``tenure.strategic.scorers``.
    """

    scorer: Scorer

    def __post_init__(self) -> None:
        if not is_scorer(self.scorer):
            shown = f"the class {self.scorer.__name__}" if isinstance(self.scorer, type) else type(self.scorer).__name__
            raise UsageError(
                f"scorer must be a function or a callable instance, got {shown}",
                "pass a scorer such as SuccessRateScorer()",
            )

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        return self.scorer(candidate, candidates.cluster_time)


def _draw(candidate: CandidateInfo, candidates: Candidates, seed: int | None) -> float:
    """Return a pseudo-random number strictly between 0 and 1. It is a hash, so every process gets the same value."""
    salt = f"{candidates.name} {candidates.revision} {candidates.last_token}" if seed is None else f"seed {seed}"
    digest = hashlib.sha256(f"{salt} {candidate.node_id}".encode("utf-8", "surrogatepass")).digest()[:_HASH_BYTES]
    # Take 52 bits and add 0.5, which a float represents exactly and which keeps the result away from 0 and 1.
    return ((int.from_bytes(digest, "big") >> 12) + 0.5) / 2**52
