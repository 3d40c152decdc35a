"""Candidates, in the document of their name.

Each has ``node``, ``info`` (weight, rank and metadata), ``since``, the ``id`` of its registration, its counters and a stamp.
``revision`` changes with them. ``claimed``: when the free name was first claimed. ``elected``: the token of the last grant.
"""

from __future__ import annotations

from tenure.core import arguments
from tenure.core.candidates import CandidateInfo, Candidates
from tenure.stores.rules.documents import Draft, Json, Rule
from tenure.stores.rules.leases import LeaseRules, Refusal
from tenure.stores.rules.names import EVERYBODY, NAMES, check_room, remove


def described(info: CandidateInfo) -> Json:
    """What a candidate says of itself. It is a copy: the caller may change its metadata later."""
    return {"node": info.node_id, "info": [float(info.weight), info.rank, arguments.metadata(info.metadata).decode()]}


def _find(body: Json, node: str) -> Json | None:
    return next((each for each in body.get("candidates", ()) if each["node"] == node), None)


def register(
    rules: LeaseRules, name: str, candidate: Json, ttl_s: float, registration: str, only_if_absent: bool
) -> Rule[bool]:
    """Returns False if ``only_if_absent`` is set, and another registration has this node id."""
    documents = rules.documents

    def edit(draft: Draft) -> bool:
        body = draft.body
        rules.names.tidy(body)
        found = _find(body, candidate["node"])
        if found is None:
            check_room(draft, name)
            found = {"id": registration, "since": documents.time_in(body), "info": None}
            body.setdefault("candidates", []).append(found)
        elif only_if_absent:
            return bool(found["id"] == registration)
        if found["info"] != candidate["info"]:
            rules.names.revise(body)
        found.update(candidate, **documents.stamp(max(ttl_s, documents.left(found) if "beat" in found else 0.0)))
        return True

    return (yield from documents.change(NAMES + name, edit)).value


def unregister(rules: LeaseRules, name: str, node: str) -> Rule[None]:
    def edit(draft: Draft) -> None:
        if found := _find(draft.body, node):
            remove(draft.body, "candidates", found)
            rules.names.revise(draft.body)
            draft.wake = EVERYBODY if "candidates" in draft.body and "holders" not in draft.body else ""

    yield from rules.documents.change(NAMES + name, edit)


def view(rules: LeaseRules, name: str, body: Json) -> Candidates:
    """The candidates of a document that was tidied."""
    infos = tuple(
        CandidateInfo(
            each["node"], each["info"][0], each["info"][1], arguments.read_metadata(each["info"][2].encode()), each["since"],
            each.get("start"), each.get("end"), each.get("completed", 0), each.get("failed", 0),
        )
        for each in body.get("candidates", ())
    )  # fmt: skip
    revision, elected = (body["revision"], body.get("elected", 0)) if infos else (0, 0)
    return Candidates(name, revision, rules.documents.time_in(body), elected, infos)


def veto(rules: LeaseRules, seen: Candidates, delay_s: float, draft: Draft) -> Refusal | None:
    """Refuse a claim unless the candidates are still those that the strategy saw, and those before it have had their time."""
    body = draft.body
    if (body.get("revision"), len(body.get("candidates", ()))) != (seen.revision, len(seen)):
        return Refusal("held")
    now = rules.documents.time_in(body)
    left_s = body.setdefault("claimed", now) + delay_s - now
    return Refusal("held", left_s) if left_s > 0 else None
