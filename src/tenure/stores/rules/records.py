"""Fenced records, without a transaction over two keys.

A writer reads the record, notes the key in its own lease, and then swaps the record. The next holder rewrites every noted record before it
starts: see ``LeaseRules.settle``.

A note stays until the next renewal. Until then, a further write of that record is one swap, which expects what the last one wrote. It lands
before the record is rewritten, or it fails and goes the whole way.

A record's document has its ``value`` in base64, its ``version``, the ``name`` and token (``by``) of its writer's lease, and the ``recent``
writes. A deleted record has no ``value``.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from typing import Final

from tenure.core.errors import Indeterminate, fenced_error, version_error
from tenure.core.values import Record
from tenure.stores.rules.documents import Json, Rule, Turn, decode
from tenure.stores.rules.leases import RECORDS, Hold, LeaseRules
from tenure.stores.store import Seen

RECENT_KEPT: Final = 8
# For so long, further writes use a note. Then the writer looks at its lease again.
NOTE_S: Final = 1.0


def record_in(body: Json) -> Record | None:
    return Record(base64.b64decode(body["value"]), body["version"], body["by"]) if "value" in body else None


@dataclass(slots=True)
class RecordWrite:
    """One write, through all its attempts. The first fields are those of ``Write``.

    Attributes:
        sent_on: what a swap that got no answer was to replace, and that record's version.
        noted: the write counts in ``Hold.writes``.
    """

    key: str
    value: bytes | None
    hold: Hold | None
    expected_version: int | None
    id: str
    sent_on: tuple[Seen, int] | None = None
    noted: bool = False

    @property
    def about(self) -> str:
        return f"{'delete' if self.value is None else 'put'} {self.key!r}"

    def run(self, rules: LeaseRules) -> Rule[Record | bool]:
        """Return the record as written, or for a deletion whether there was one."""
        documents, key, hold = rules.documents, RECORDS + self.key, self.hold
        yield Turn(key)
        known = self._last_written(documents.clock())
        seen = known[0] if known else (yield from documents.read(key))
        while True:
            body = decode(key, seen)
            if version := self._landed(seen, body):
                return self._result(version)
            bound = body.get("name", "")
            if bound and (hold is None or hold.name != bound):
                raise fenced_error(
                    self.about,
                    bound,
                    hold.name if hold else "",
                    hold.entry["token"] if hold else 0,
                    self.expected_version,
                )
            if hold is not None:
                self._count(hold)
                if known is None:
                    yield from self._note(rules, hold, bound)
            # A renewal during the swap gives the hold a new mapping, so this write is not remembered.
            written, noted_at, known = hold.written if hold else {}, known[1] if known else documents.clock(), None
            found = body["version"] if "value" in body else 0
            if self.expected_version not in (None, found):
                raise version_error(self.about, self.expected_version or 0, found)
            if self.value is None and not found:
                return False
            self.sent_on, repeated = (seen, body.get("version", 0)), self.sent_on is not None
            version = documents.number_after(max(body.get("version", 0), hold.entry["token"] if hold else 0))
            swapped, seen = yield from documents.swap(key, seen.version, self._written(body, version))
            if swapped or not repeated:
                self.sent_on = None
            if swapped:
                if self.value is not None:
                    written[self.key] = (seen, noted_at)
                return self._result(version)

    def end(self) -> None:
        """No attempt follows. If a swap may still land, the record stays noted for as long as the lease lasts."""
        if self.hold is not None and self.noted and self.sent_on is None:
            self.noted = False
            self.hold.writes[self.key] -= 1
            if not self.hold.writes[self.key]:
                del self.hold.writes[self.key]

    def _landed(self, seen: Seen, body: Json) -> int:
        """Return the version that a swap without an answer has written, or 0."""
        if self.sent_on is None or self.sent_on[0].version == seen.version:
            return 0
        recent, before = body.get("recent", {}), self.sent_on[1]
        self.sent_on = None
        if self.id not in recent and len(recent) == RECENT_KEPT and min(recent.values()) > before:
            raise Indeterminate(
                f"{self.about}: the answer was lost, and others have written the record since",
                "read it, and decide again",
            )
        return int(recent.get(self.id, 0))

    def _last_written(self, now: float) -> tuple[Seen, float] | None:
        """Take the entry of ``Hold.written`` if this write can build on it. It may lead to a swap, but never to an answer."""
        if self.hold is None or self.noted or (known := self.hold.written.pop(self.key, None)) is None:
            return None
        fits = self.expected_version in (None, decode(self.key, known[0])["version"])
        return known if fits and not self.hold.released and now < min(self.hold.deadline, known[1] + NOTE_S) else None

    def _count(self, hold: Hold) -> None:
        if not self.noted:
            self.noted = True
            hold.writes[self.key] += 1

    def _note(self, rules: LeaseRules, hold: Hold, bound: str) -> Rule[None]:
        if (yield from rules.renew(hold, 0.0)) is None:
            return
        if self.sent_on is not None:
            raise Indeterminate(
                f"{self.about}: the answer was lost, and the lease is over",
                "the next holder sees whether it was written",
            )
        raise fenced_error(self.about, bound, hold.name, hold.entry["token"])

    def _written(self, body: Json, version: int) -> Json:
        recent = dict([*body.get("recent", {}).items(), (self.id, version)][-RECENT_KEPT:])
        new = {"version": version, "recent": recent, "keep": body.get("keep", False), "at": body.get("at", 0.0)}
        if self.value is not None:
            name, token = (self.hold.name, self.hold.entry["token"]) if self.hold else ("", None)
            new.update(value=base64.b64encode(self.value).decode(), name=name, by=token)
        return new

    def _result(self, version: int) -> Record | bool:
        return self.value is None or Record(self.value, version, self.hold.entry["token"] if self.hold else None)
