"""Candidates for a name, and what a strategy makes of them."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.core.limits import TOKEN_MAX
from tenure.core.values import WORKER_VERSION


@dataclass(frozen=True, slots=True)
class CandidateInfo:
    """One candidate for a name. Times are seconds of cluster time.

    Attributes:
        node_id: the candidate's name for people. A name has one candidate of each node id.
        weight: how much the candidate can do, 0 or more. The strategy decides what it means.
        rank: the candidate's place. The lowest comes first.
        metadata: a mapping that can be written as JSON.
        registered_at: when the candidate registered. Renewals do not change it.
        last_start: when the candidate was last granted the name. None: never since it registered.
        last_completion: when the candidate last finished work under a lease. None: never since it registered.
        success_count: leases under which the work was completed.
        failure_count: leases under which the work failed or the lease was lost.

    The candidate sets the first four. The cluster counts the others, so ``register_candidate`` ignores them.
    """

    node_id: str
    weight: float = 1.0
    rank: int = 0
    metadata: Mapping[str, Any] = field(default_factory=dict)
    registered_at: float = 0.0
    last_start: float | None = None
    last_completion: float | None = None
    success_count: int = 0
    failure_count: int = 0

    @property
    def worker_version(self) -> str | None:
        """The release of the candidate's program, if it says so."""
        version = self.metadata.get(WORKER_VERSION)
        return version if isinstance(version, str) else None


@dataclass(frozen=True, slots=True)
class Candidates:
    """The candidates for a name at one moment, in the order in which they registered. Strategies choose from this.

    Attributes:
        name: the name, as it is stored.
        revision: of the name's registry, new and larger at every change but a renewal. 0: there is no candidate.
        cluster_time: the moment, in seconds.
        last_token: the token of the name's last grant since it has candidates. 0: there was none.
        infos: the candidates.

    Two views with the same ``revision`` and the same number of ``infos`` hold the same candidates with the same counters. Under one
    revision candidates can only expire, and an expired candidate never comes back.
    """

    name: str
    revision: int
    cluster_time: float
    last_token: int
    infos: tuple[CandidateInfo, ...]

    def __iter__(self) -> Iterator[CandidateInfo]:
        return iter(self.infos)

    def __len__(self) -> int:
        return len(self.infos)


@dataclass(frozen=True, slots=True)
class ElectionResult:
    """The elected candidate, and why it was elected.

    Attributes:
        winner: its node id; None if no candidate can be elected.
        scores: by node id, best first. The candidates may claim the name in this order. Higher is better.
        eliminations: by node id, why a candidate cannot be elected.
    """

    winner: str | None
    scores: Mapping[str, float] = field(default_factory=dict)
    eliminations: Mapping[str, str] = field(default_factory=dict)

    def place_of(self, node_id: str) -> int | None:
        """Return 0 for the winner, 1 for the next candidate, and so on; None if the candidate cannot be elected."""
        return next((place for place, scored in enumerate(self.scores) if scored == node_id), None)


class Strategy(Protocol):
    """Any object with this method. It must elect the same candidate for the same view."""

    def elect(self, candidates: Candidates, /) -> ElectionResult: ...


def checked_strategy(strategy: object) -> None:
    """Raises UsageError if ``strategy`` cannot elect."""
    if isinstance(strategy, type) or not callable(getattr(strategy, "elect", None)):
        shown = f"the class {strategy.__name__}" if isinstance(strategy, type) else type(strategy).__name__
        raise UsageError(f"strategy is {shown}", "give a strategy such as tenure.strategic.FifoStrategy()")


def place_in(strategy: Strategy, view: Candidates, node_id: str) -> int | None:
    """Return a candidate's place, or None if it is not elected. Raises UsageError for a bad result, and whatever the strategy raises."""
    result = strategy.elect(view)
    place_of = getattr(result, "place_of", None)
    if not callable(place_of):
        raise UsageError(
            f"{type(strategy).__name__}.elect returned {type(result).__name__}",
            "return a tenure.strategic.ElectionResult",
        )
    place = place_of(node_id)
    if place is None or (type(place) is int and 0 <= place < len(view)):
        return place
    raise UsageError(
        f"{type(strategy).__name__} says place {place!r} of {len(view)} candidates",
        "give 0 for the winner, 1 for who comes next …, None for who is not elected",
    )


def checked(candidate: object) -> CandidateInfo:
    """Check what a candidate says of itself. Raises UsageError."""
    if not isinstance(candidate, CandidateInfo):
        raise UsageError(f"info is {type(candidate).__name__}", "give a CandidateInfo")
    weight, rank = candidate.weight, candidate.rank
    if isinstance(weight, bool) or not isinstance(weight, (int, float)):
        raise UsageError(f"weight must be a number, not {type(weight).__name__}", "give 0 or more")
    if not 0 <= weight <= sys.float_info.max:
        raise UsageError(f"weight={arguments.shown(weight)} is out of range", "give a finite number, 0 or more")
    if isinstance(rank, bool) or not isinstance(rank, int) or abs(rank) > TOKEN_MAX:
        raise UsageError(f"rank={arguments.shown(rank)} is no rank", "give an int of at most 53 bits")
    arguments.metadata(candidate.metadata)
    arguments.node_id(candidate.node_id)
    return candidate


class Candidacy:
    """Keeps a candidate registered, until ``close`` or until the application forgets it. Returned by ``keep_candidate``.

    Attributes:
        name: the name that the candidate may lead, as stored.
        node_id: the candidate's node id.
    """

    def __init__(self, name: str, node_id: str, end: Callable[[], object]) -> None:
        self.name = name
        self.node_id = node_id
        self._finalizer = weakref.finalize(self, end)
        self._finalizer.atexit = False

    @property
    def closed(self) -> bool:
        return not self._finalizer.alive

    def close(self) -> None:
        """End the candidacy soon, without waiting. Idempotent."""
        self._finalizer()

    def __enter__(self) -> Candidacy:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
