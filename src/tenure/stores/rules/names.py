"""The document of one name, and the edits that all rules share.

``token``: of the newest grant. ``epoch``: the one for which that grant's caller had sat out the grace period.
``holders``: each has an ``id`` of its acquisition, ``token``, ``slot``, ``most`` (its ``max_leaders``), ``node``, ``meta``, ``lease``,
``since`` and a stamp. It may be ``revoked``, or ``ended`` within its ``min_lease_time``. ``writes`` are its records with a write under way.
It is ``used`` once its holder has written to it, which shows that the grant reached its caller.
``unsettled``: the record and the token of each write that a former holder may still make.
``line``: the waiters, each with ``id`` and ``node``. ``turn``: a stamp, within which the first must answer.
``candidates``, ``revision``, ``claimed``, ``elected``: see ``candidates.py``.
``revocations``: the newest ones, each with the tokens of the leases that it ended.
``events``: the newest ones. ``forgot``: the number of the last event that was dropped.
"""

from __future__ import annotations

from typing import Final

from tenure.core.arguments import read_metadata
from tenure.core.values import EventKind, version_in
from tenure.stores.rules.documents import Documents, Draft, Json, refused

NAMES: Final = "n/"
EVERYBODY: Final = "*"
EVENTS_KEPT: Final = 16
# The rest is room for events, and for the holders' notes of their writes.
GROWTH_MAX_BYTES: Final = 160 * 1024


def check_room(draft: Draft, name: str) -> None:
    """Raises Unavailable if the document must not get another holder or candidate."""
    if len(draft.seen.value or b"") > GROWTH_MAX_BYTES:
        raise refused(
            f"the holders and candidates of {name!r} fill its document", "use less metadata, or several names"
        )


def holder(body: Json, acquisition: str) -> Json | None:
    return next((each for each in body.get("holders", ()) if each["id"] == acquisition), None)


def happened(body: Json, kind: EventKind, token: int) -> bool:
    return any(event["kind"] == kind and event["token"] == token for event in body.get("events", ()))


def was_revoked(body: Json, token: int) -> bool:
    return any(token in tokens for tokens in body.get("revocations", {}).values())


def remove(body: Json, field: str, entry: object) -> None:
    """Take an entry out of a list. An empty list is left out."""
    body[field].remove(entry)
    if not body[field]:
        del body[field]


class Names:
    """Edits of the documents of names."""

    def __init__(self, documents: Documents) -> None:
        self._documents = documents

    def tell(self, body: Json, kind: EventKind, entry: Json, reason: str = "") -> None:
        """Add an event about a holder."""
        events = body.setdefault("events", [])
        number = self._documents.number_after(events[-1]["number"] if events else 0)
        event: Json = {"number": number, "kind": kind, "at": self._documents.time_in(body), "reason": reason}
        event.update(slot=entry["slot"], token=entry["token"], node=entry["node"])
        if kind == "granted" and entry["meta"]:
            event["version"] = version_in(read_metadata(entry["meta"].encode()))
        events.append(event)
        if len(events) > EVENTS_KEPT:
            body["forgot"] = events.pop(0)["number"]

    def drop(self, body: Json, entry: Json) -> None:
        """Free a holder's slot. The next holder must settle its writes."""
        remove(body, "holders", entry)
        self.abandon_writes(body, entry)

    def abandon_writes(self, body: Json, entry: Json) -> None:
        for key in entry.pop("writes", ()):
            body.setdefault("unsettled", []).append([key, entry["token"]])

    def tidy(self, body: Json, spare: str = "") -> None:
        """Drop the holders and candidates whose time is over, except the acquisition ``spare``."""
        left = self._documents.left
        for entry in [each for each in body.get("holders", ()) if each["id"] != spare and left(each) <= 0]:
            self.drop(body, entry)
            self.tell(body, "vacated" if "ended" in entry else "expired", entry)
            if "ended" not in entry:
                self.count(body, entry, "failed")
        for candidate in [each for each in body.get("candidates", ()) if left(each) <= 0]:
            remove(body, "candidates", candidate)

    def count(self, body: Json, entry: Json, counter: str) -> None:
        """If the holder is a candidate, note that it has ``started``, ``completed`` or ``failed``."""
        for candidate in body.get("candidates", ()):
            if candidate["node"] == entry["node"]:
                candidate["start" if counter == "started" else "end"] = self._documents.time_in(body)
                if counter != "started":
                    candidate[counter] = candidate.get(counter, 0) + 1
                self.revise(body)

    def revise(self, body: Json) -> None:
        body["revision"] = self._documents.number_after(body.get("revision", 0))
