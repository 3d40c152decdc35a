"""Strategies: they choose the candidate that leads.

A strategy uses only the view that it gets. So all processes with the same view choose the same candidate, and can say why.
"""

from __future__ import annotations

import hashlib
import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from tenure.core.candidates import CandidateInfo, Candidates
from tenure.core.candidates import ElectionResult as ElectionResult
from tenure.core.candidates import Strategy as Strategy
from tenure.core.errors import UsageError
from tenure.strategic.scorers import Scorer, is_scorer

_HASH_BYTES: Final = 8


class _Scoring(ABC):
    """Elects the candidate with the highest score. Of equal ones, the first to register wins."""

    def elect(self, candidates: Candidates, /) -> ElectionResult:
        """Elect a candidate. ``eliminations`` names those whose score is no finite number, or whose scoring raised.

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
                eliminations[candidate.node_id] = f"scoring raised {type(error).__name__}: {error}"
                continue
            why = _not_a_score(score)
            if why:
                eliminations[candidate.node_id] = why
            else:
                scored.append((-score, candidate.registered_at, candidate.node_id))
        # The view is in order of registration, also for candidates of the same millisecond.
        scored.sort(key=itemgetter(0, 1))
        # ``0.0 - x`` shows no score as -0.0.
        scores = {node_id: 0.0 - negative for negative, _, node_id in scored}
        return ElectionResult(next(iter(scores), None), scores, eliminations)

    @abstractmethod
    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float: ...


def _not_a_score(score: object) -> str:
    """Return why this is no score, or an empty text."""
    if isinstance(score, bool) or not isinstance(score, (int, float)):
        return f"its score is {type(score).__name__}, no number"
    try:
        return "" if math.isfinite(score) else f"its score is {float(score)}"
    except OverflowError:
        return "its score is too large for a float"


@dataclass(frozen=True)
class FifoStrategy(_Scoring):
    """Elect the candidate that registered first. Scores are ``-registered_at``."""

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        return -candidate.registered_at


@dataclass(frozen=True)
class RankedStrategy(_Scoring):
    """Elect the candidate with the lowest rank. Scores are ``-rank``."""

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        return -candidate.rank


@dataclass(frozen=True)
class RandomStrategy(_Scoring):
    """Elect any candidate with the same chance. After every grant and every change of the candidates, a new draw decides.

    Args:
        seed: None to draw from the view, so that all processes agree. A number gives the same order of node ids every time.
    """

    seed: int | None = None

    def __post_init__(self) -> None:
        if self.seed is not None and type(self.seed) is not int:
            raise UsageError(
                f"seed must be an int, not {type(self.seed).__name__}", "leave it out for a new draw each time"
            )

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        return _draw(candidate, candidates, self.seed)


@dataclass(frozen=True)
class WeightedRandomStrategy(_Scoring):
    """Elect a candidate with a chance in proportion to its weight. A candidate with weight 0 is not elected.

    The order is one of draws without replacement (Efraimidis and Spirakis, "Weighted random sampling with a reservoir").
    """

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        weight = candidate.weight
        if not weight > 0 or math.isinf(weight):
            raise ValueError(f"its weight is {weight}, not above 0 and finite")
        return math.log(_draw(candidate, candidates, None)) / weight


@dataclass(frozen=True)
class ScoredStrategy(_Scoring):
    """Elect the candidate with the highest score of a scorer.

    Args:
        scorer: a function ``(candidate, cluster_time) -> number``: see ``tenure.strategic.scorers``.
    """

    scorer: Scorer

    def __post_init__(self) -> None:
        if not is_scorer(self.scorer):
            shown = f"the class {self.scorer.__name__}" if isinstance(self.scorer, type) else type(self.scorer).__name__
            raise UsageError(f"scorer is {shown}, not a scorer", "give a scorer such as SuccessRateScorer()")

    def _score(self, candidate: CandidateInfo, candidates: Candidates) -> float:
        return self.scorer(candidate, candidates.cluster_time)


def _draw(candidate: CandidateInfo, candidates: Candidates, seed: int | None) -> float:
    """Return a number between 0 and 1, both excluded. Nobody can choose it, and everybody can compute it."""
    what = f"{candidates.name} {candidates.revision} {candidates.last_token}" if seed is None else f"seed {seed}"
    digest = hashlib.blake2b(
        f"{what} {candidate.node_id}".encode("utf-8", "surrogatepass"), digest_size=_HASH_BYTES
    ).digest()
    # 52 bits and a half: exact in a float, and never 0 or 1.
    return ((int.from_bytes(digest, "big") >> 12) + 0.5) / 2**52
