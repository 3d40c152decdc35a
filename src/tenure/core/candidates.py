"""The data types of strategic elections: candidates, strategies and election results."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from tenure.core import arguments
from tenure.core.limits import TOKEN_MAX
from tenure.core.values import WORKER_VERSION
from tenure.runtime.errors import UsageError


@dataclass(frozen=True, slots=True)
class CandidateInfo:
    """A candidate in a strategic election.

    The candidate supplies the first four fields. The backend maintains the others, so ``register_candidate`` ignores
    them. Times are in seconds of cluster time, the backend's internal clock.

    Attributes:
        node_id: identifies the candidate. It is unique among the candidates for a lease name.
        weight: the candidate's capacity, 0 or more. Its meaning is up to the strategy.
        rank: the candidate's priority. Lower ranks are preferred.
        metadata: a JSON-serializable mapping.
        registered_at: when the candidate registered. Renewals do not change it.
        last_start: when the candidate last acquired the lease, or None if it has not since it registered.
        last_completion: when the candidate last finished work under the lease, or None if it has not yet.
        success_count: the number of leases under which the work completed.
        failure_count: the number of leases that were lost or under which the work failed.
        seen_at: the candidate's last sign of life, such as a renewal. None if it has let its turn pass or was found
            dead since then, in which case the other candidates do not wait for it.
        leading: whether the candidate holds a slot of the lease.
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
    seen_at: float | None = field(default=0.0, compare=False)
    leading: bool = False

    @property
    def worker_version(self) -> str | None:
        """The version of the candidate's application, or None if it did not report one."""
        version = self.metadata.get(WORKER_VERSION)
        return version if isinstance(version, str) else None


@dataclass(frozen=True, slots=True)
class Candidates:
    """A snapshot of the candidates for a lease name, in registration order. This is the input of a strategy.

    Attributes:
        name: the lease name, including any tenant prefix.
        revision: increases with every change to the candidates, except renewals. It is 0 if there are none.
        cluster_time: when the snapshot was taken, in seconds on the backend's internal clock.
        last_token: the fencing token of the latest lease granted while the name had candidates, or 0.
        infos: the candidates.

    Two snapshots with the same ``revision`` and the same length contain the same candidates and counters, because
    within one revision candidates can only expire, and an expired candidate never returns.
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
    """The outcome of a strategic election, with the reasons for it.

    Attributes:
        winner: the node id of the elected candidate, or None if no candidate is eligible.
        scores: each eligible candidate's score by node id, highest first. Candidates may acquire the lease in this
            order.
        eliminations: the reason why each remaining candidate is ineligible, by node id.
    """

    winner: str | None
    scores: Mapping[str, float] = field(default_factory=dict)
    eliminations: Mapping[str, str] = field(default_factory=dict)

    def place_of(self, node_id: str) -> int | None:
        """Return 0 for the winner, 1 for the runner-up, and so on, or None for an ineligible candidate."""
        return next((place for place, scored in enumerate(self.scores) if scored == node_id), None)


class Strategy(Protocol):
    """An election strategy. ``elect`` must be deterministic: the same candidates must produce the same result.

    A strategy whose ranking is a random draw should set the attribute ``is_random``. It then fills one slot at a
    time, and cannot be used with preemption.
    """

    def elect(self, candidates: Candidates, /) -> ElectionResult: ...


def checked_strategy(strategy: object) -> None:
    """Raise UsageError unless ``strategy`` is an instance with an ``elect`` method."""
    if isinstance(strategy, type) or not callable(getattr(strategy, "elect", None)):
        shown = f"the class {strategy.__name__}" if isinstance(strategy, type) else type(strategy).__name__
        raise UsageError(
            f"strategy must be an object with an elect method, got {shown}",
            "pass a strategy such as tenure.strategic.RankedStrategy()",
        )


def checked(candidate: object) -> CandidateInfo:
    """Validate the fields that a candidate supplies. Raises UsageError if one is invalid."""
    if not isinstance(candidate, CandidateInfo):
        raise UsageError(f"info must be a CandidateInfo, got {type(candidate).__name__}", "pass CandidateInfo(node_id)")
    weight = candidate.weight
    rank = candidate.rank
    if isinstance(weight, bool) or not isinstance(weight, (int, float)):
        raise UsageError(f"weight must be a number, got {type(weight).__name__}", "pass 0 or more")
    if not 0 <= weight <= sys.float_info.max:
        raise UsageError(f"weight={arguments.shown(weight)} is out of range", "pass a finite number of at least 0")
    if isinstance(rank, bool) or not isinstance(rank, int) or abs(rank) > TOKEN_MAX:
        raise UsageError(f"rank={arguments.shown(rank)} is not a valid rank", "pass an int, of at most 53 bits")
    arguments.metadata(candidate.metadata)
    arguments.node_id(candidate.node_id)
    return candidate


class Candidacy:
    """Keeps a candidate registered until it is closed or garbage-collected. Returned by ``keep_candidate``.

    Attributes:
        name: the lease name, including any tenant prefix.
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
        """Unregister the candidate in the background. Calling this again has no effect."""
        self._finalizer()

    def __enter__(self) -> Candidacy:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
