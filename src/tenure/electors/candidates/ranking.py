"""The rules of strategic elections: whose turn it is to take a free slot, and which leader should yield.

These functions do no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from tenure.core.values import LeaderGroupState
from tenure.electors.candidates.values import CandidateInfo, Candidates, ElectionResult, Strategy
from tenure.runtime.errors import UsageError


class ClaimTurn(NamedTuple):
    """A candidate's position in the line for the free slots.

    Attributes:
        place: how many claim timeouts the candidate has to wait.
        passed: the candidates that will have let their turn pass if it gets the lease after that wait.
        choice: a sentence that explains the outcome if it does.
    """

    place: int
    passed: frozenset[str]
    choice: str


def _representatives(view: Candidates) -> dict[str, str]:
    """Map each node id to that of the worker that represents its replica.

    That is a leader if there is one, and otherwise the oldest worker that responds. Workers with different metadata
    are kept apart, because the strategy may accept only one of them.
    """
    chosen: dict[tuple[str, str], str] = {}
    representatives = {}
    for info in sorted(view, key=lambda each: (not each.leading, each.seen_at is None)):
        identity = (info.replica or info.node_id, repr(info.metadata))
        representatives[info.node_id] = chosen.setdefault(identity, info.node_id)
    return representatives


def one_per_replica(view: Candidates) -> Candidates:
    """Return the candidates that a strategy sees."""
    chosen = set(_representatives(view).values())
    if len(chosen) == len(view):
        return view
    return replace(view, infos=tuple(info for info in view if info.node_id in chosen))


def ranking(strategy: Strategy, view: Candidates) -> list[tuple[CandidateInfo, float]]:
    """Return the eligible candidates with their scores, best first.

    The strategy ranks the replicas. Their further workers come last, and so take only slots that would stay free.
    Raises UsageError if the strategy returns an invalid result. The strategy's own exceptions propagate.
    """
    replicas = one_per_replica(view)
    result = strategy.elect(replicas)
    if not isinstance(result, ElectionResult):
        raise UsageError(
            f"{type(strategy).__name__}.elect returned {type(result).__name__}",
            "return a tenure.strategic.ElectionResult",
        )
    by_node = {info.node_id: info for info in replicas}
    ranked = [(by_node[node_id], score) for node_id, score in result.scores.items() if node_id in by_node]
    if len(replicas) < len(view):
        representatives = _representatives(view)
        for info in view:
            if info.node_id not in by_node and representatives[info.node_id] in result.scores:
                ranked.append((info, float("-inf")))
    return ranked


def free_slots(max_leaders: int, state: LeaderGroupState) -> int:
    """Return how many slots a request with ``max_leaders`` can get. The smallest limit among the holders applies."""
    if state.max_leaders is None or state.available_slots is None:
        return max_leaders
    return max(0, state.available_slots - max(0, state.max_leaders - max_leaders))


def turn_of(strategy: Strategy, view: Candidates, node_id: str, free: int) -> ClaimTurn | None:
    """Return a candidate's turn, or None if it is ineligible, not registered or already a leader.

    The ``free`` best candidates that hold no slot may claim one immediately, and each of the others one claim timeout
    after the previous one. Nobody waits for a candidate that is being passed over.
    """
    if is_random(strategy):
        # Every grant causes a new draw. If several winners could claim, the quickest would win more than its share.
        free = 1
    if not any(info.node_id == node_id and not info.leading for info in view):
        return None
    better: list[CandidateInfo] = []
    for info, _ in ranking(strategy, view):
        if info.node_id == node_id:
            ahead = frozenset(each.node_id for each in better if is_standby(each))
            place = max(0, len(ahead) - free + 1)
            return ClaimTurn(place, ahead if place else frozenset(), _choice(strategy, view, info, better, place))
        better.append(info)
    return None


def idle_s(view: Candidates, node_ids: frozenset[str]) -> float:
    """Return for how long none of these candidates has registered or led."""
    return min((view.cluster_time - _idle_since(info) for info in view if info.node_id in node_ids), default=0.0)


def _idle_since(info: CandidateInfo) -> float:
    return max(info.registered_at, info.last_completion or 0.0)


def is_random(strategy: Strategy) -> bool:
    return bool(getattr(strategy, "is_random", False))


def is_standby(info: CandidateInfo) -> bool:
    """Return whether a candidate can be expected to take a free slot."""
    return not info.leading and info.seen_at is not None


def _choice(
    strategy: Strategy, view: Candidates, chosen: CandidateInfo, better: Sequence[CandidateInfo], place: int
) -> str:
    name = type(strategy).__name__
    if len(view) == 1:
        return f"{chosen.node_id} was the only candidate when {name} chose it."
    details = []
    if any(info.rank for info in view):
        details.append(f"rank {chosen.rank}")
    if any(info.weight != 1 for info in view):
        details.append(f"weight {chosen.weight:g}")
    described = f"{chosen.node_id} ({', '.join(details)})" if details else chosen.node_id
    sentences = [f"{name} put {described} in place {len(better) + 1} of {len(view)} candidates."]
    if leading := [info.node_id for info in better if info.leading]:
        sentences.append(f"{_some(leading)} already led.")
    if absent := [info.node_id for info in better if not info.leading and (place or info.seen_at is None)]:
        sentences.append(f"{_some(absent)} did not claim the lease.")
    return " ".join(sentences)


def _some(node_ids: Sequence[str]) -> str:
    others = len(node_ids) - 1
    return f"{node_ids[0]} and {others} more" if others > 1 else " and ".join(node_ids)


def preemption_in(strategy: Strategy, view: Candidates, node_id: str, max_leaders: int, after_s: float) -> float | None:
    """Return None if the leader ``node_id`` should step down now, or else the seconds before that can change.

    It should if all slots are taken, it is the worst leader, and a strictly better candidate has waited for
    ``after_s``. Only the time up to that candidate's last sign of life counts, so a dead one never causes a change.
    """
    ranked = ranking(strategy, view)
    own_score = next((score for info, score in ranked if info.node_id == node_id), float("-inf"))
    waits = [
        (_idle_since(info), info.seen_at or 0.0) for info, score in ranked if score > own_score and is_standby(info)
    ]
    places = {info.node_id: place for place, (info, _) in enumerate(ranked)}
    leaders = sorted((places.get(info.node_id, len(view)), info.node_id) for info in view if info.leading)
    is_worst = len(leaders) >= max_leaders and leaders[-1][1] == node_id
    if is_worst and any(seen_at - since >= after_s for since, seen_at in waits):
        return None
    return max(0.0, min((since + after_s - view.cluster_time for since, _ in waits), default=after_s))
