"""Registers and lists the candidates of a strategic election, which are stored in the lease's document."""

from __future__ import annotations

from typing import NamedTuple

from tenure.core import arguments
from tenure.core.candidates import CandidateInfo, Candidates
from tenure.core.ranking import ClaimTurn
from tenure.stores.rules.bodies import Candidate, NameBody
from tenure.stores.rules.documents import WAKE_ALL, Draft
from tenure.stores.rules.grants import Refusal
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.names import GROWTH_MAX_BYTES, check_room
from tenure.stores.rules.requests import Rule
from tenure.stores.rules.waiters import has_free_slot


class Description(NamedTuple):
    """An immutable copy of a candidate's details, taken because the application may modify its metadata later."""

    node: str
    weight: float
    rank: int
    metadata: str


def described(info: CandidateInfo) -> Description:
    return Description(info.node_id, float(info.weight), info.rank, arguments.metadata(info.metadata).decode())


def find(body: NameBody, node: str) -> Candidate | None:
    return next((each for each in body.candidates if each.node == node), None)


def register(
    rules: LeaseRules, name: str, candidate: Description, ttl_s: float, registration: str, only_if_absent: bool
) -> Rule[bool]:
    """Register or renew a candidate. Return False if ``only_if_absent`` is set and the node id is taken."""
    documents = rules.documents
    node, weight, rank, metadata = candidate

    def edit(draft: Draft[NameBody]) -> bool:
        body = draft.body
        rules.names.prune(body)
        found = find(body, node)
        now = documents.time_in(body)
        if found is None:
            check_room(draft, GROWTH_MAX_BYTES)
            stamp = documents.stamp(ttl_s)
            body.candidates += (Candidate(registration, node, now, stamp, weight, rank, metadata, seen=now),)
        elif only_if_absent:
            return found.id == registration
        else:
            stamp = documents.stamp(max(ttl_s, documents.left(found.stamp)))
            renewed = found._replace(stamp=stamp, weight=weight, rank=rank, metadata=metadata, seen=now)
            body.candidates = tuple(renewed if each is found else each for each in body.candidates)
        if found is None or (found.weight, found.rank, found.metadata) != (weight, rank, metadata):
            rules.names.revise(body)
        return True

    return (yield from rules.names.grow(name, edit)).value


def unregister(rules: LeaseRules, name: str, node: str) -> Rule[None]:
    def edit(draft: Draft[NameBody]) -> None:
        body = draft.body
        if find(body, node):
            body.candidates = tuple(each for each in body.candidates if each.node != node)
            rules.names.revise(body)
            draft.wake = WAKE_ALL if body.candidates and has_free_slot(body) else ""

    yield from rules.names.change(name, edit)


def view(rules: LeaseRules, name: str, body: NameBody) -> Candidates:
    """Return the candidates in a document. Expired entries must already have been removed."""
    leaders = {each.node for each in body.holders if not each.ended}
    infos = tuple(
        CandidateInfo(
            each.node, each.weight, each.rank, arguments.read_metadata(each.metadata.encode()), each.since,
            each.last_start, each.last_end, each.completed, each.failed, each.seen, each.node in leaders,
        )
        for each in body.candidates
    )  # fmt: skip
    revision, elected = (body.revision, body.elected) if infos else (0, 0)
    return Candidates(name, revision, rules.documents.time_in(body), elected, infos)


def veto(
    rules: LeaseRules, seen: Candidates, turn: ClaimTurn, claim_s: float, draft: Draft[NameBody]
) -> Refusal | None:
    """Decide whether to reject a candidate's attempt to acquire the lease.

    The attempt is rejected if the candidates have changed since the strategy ranked them, or if a higher-ranked
    candidate still has time to claim the lease. Otherwise those that let their turn pass are marked.
    """
    body = draft.body
    if (body.revision, len(body.candidates)) != (seen.revision, len(seen)):
        return Refusal("held")
    now = rules.documents.time_in(body)
    if body.claimed is None:
        body.claimed = now
    if (left_s := body.claimed + turn.place * claim_s - now) > 0:
        return Refusal("held", left_s)
    body.candidates = tuple(each._replace(seen=None) if each.node in turn.passed else each for each in body.candidates)
    return None
