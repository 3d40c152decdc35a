"""Fenced record writes, implemented without multi-key transactions.

A writer reads the record, adds the record's key to its own lease entry (this is called a note), and then swaps the
record. Before the lease is granted again, every record that the former holder noted is rewritten, so a delayed write
fails its version check. See ``Names.settle``.

A note remains until the holder next updates its lease entry. Until then, writing the same record again takes a single
swap that expects the version of the previous write. That swap either succeeds before the record is rewritten, or fails
and falls back to the full procedure.

A write without a lease needs no note. It takes a single swap if the record is in ``RecordCache`` or is expected not to
exist.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from typing import Final

from tenure.core.index import Position
from tenure.core.values import Record
from tenure.runtime.errors import Indeterminate, fenced_error, version_error
from tenure.stores.rules.bodies import RecordBody, StoredPosition, Unsettled, copy, decode
from tenure.stores.rules.contention import Race
from tenure.stores.rules.documents import CLOCK_READING_MAX_AGE_S, Documents, Draft
from tenure.stores.rules.leases import Hold, LastWrite, LeaseRules
from tenure.stores.rules.record_cache import Cached
from tenure.stores.rules.requests import Admit, Rule
from tenure.stores.store import RECORDS, Seen, Swap

RECENT_KEPT: Final = 8
# For this many seconds after a lease check, repeated writes to the same record skip the check.
NOTE_S: Final = 1.0
# The maximum number of writes in flight under one lease. This limits how many writes the next holder has to invalidate
# if this holder dies.
WRITES_MAX: Final = 32


def record_in(body: RecordBody) -> Record | None:
    return None if body.value is None else Record(base64.b64decode(body.value), body.version, body.token)


def read_record(documents: Documents, key: str) -> Rule[Record | None]:
    seen = yield from documents.read(RECORDS + key)
    return record_in(_decoded(documents, RECORDS + key, seen))


def _decoded(documents: Documents, key: str, seen: Seen) -> RecordBody:
    body = decode(RecordBody, key, seen.value)
    documents.records.remember(key, seen, body)
    return body


def _version_of(body: RecordBody) -> int:
    return 0 if body.value is None else body.version


@dataclass(slots=True)
class RecordWrite:
    """The state of one record write, which is kept across retries. The first fields match those of ``Write``.

    Attributes:
        sent_on: if a write was sent and its outcome is unknown, the document and the record version that it expected.
        noted: whether this write is counted in ``Hold.writes``.
    """

    key: str
    value: bytes | None
    hold: Hold | None
    expected_version: int | None
    message: str
    purge: bool
    id: str
    position: Position | None = None
    sent_on: tuple[Seen, int] | None = None
    noted: bool = False

    @property
    def about(self) -> str:
        return f"{'delete' if self.value is None else 'put'} {self.key!r}"

    def run(self, rules: LeaseRules) -> Rule[Record | bool]:
        """Perform the write. Return the new record or, for a deletion, whether the record existed."""
        documents = rules.documents
        key = RECORDS + self.key
        hold = self.hold
        race = Race()
        yield Admit(f"write {key}", 1)
        if hold is not None:
            yield Admit(f"lease {hold.entry.id}", WRITES_MAX)
        last = self._presumed_state(documents) if hold is None else self._last_write(rules, hold)
        while last is not None and (yield from documents.pause_for_priority(key, last.body, race)):
            # A presumed state is worth a try even now, but the check of a lease may have become too old.
            if hold is not None:
                last = None
        seen = last.seen if last else (yield from documents.read(key))
        while True:
            body = last.body if last else _decoded(documents, key, seen)
            if version := self._applied_version(seen, body):
                return self._result(version)
            if body.name and (hold is None or hold.name != body.name):
                name, token = (hold.name, hold.entry.token) if hold else ("", 0)
                raise fenced_error(self.about, body.name, name, token, self.expected_version)
            if last is None and (yield from documents.pause_for_priority(key, body, race)):
                seen = yield from documents.read(key)
                continue
            if hold is not None:
                self._count(hold)
                if last is None:
                    yield from self._note(rules, hold, body.name)
            # If the lease entry is updated during the write, ``hold.written`` is replaced. Keeping a reference to the
            # old dict ensures that this write is not cached in that case.
            written = hold.written if hold else {}
            noted_at = last.noted_at if isinstance(last, LastWrite) else documents.clock()
            last = None
            found = _version_of(body)
            if self.expected_version not in (None, found):
                raise version_error(self.about, self.expected_version or 0, found)
            if self.value is None and not found:
                return False
            repeated = self.sent_on is not None
            self.sent_on = (seen, body.version)
            new = self._new_body(body, documents.number_after(max(body.version, hold.entry.token if hold else 0)))
            draft = Draft(new, seen, self.message, wakes=self.position.wakes if self.position else "")
            swapped, seen = yield from self._swap(documents, draft, race)
            if swapped or not repeated:
                self.sent_on = None
            if swapped:
                documents.records.remember(key, seen, new)
                if self.value is not None:
                    written[self.key] = LastWrite(seen, new, noted_at)
                return self._result(new.version)

    def _swap(self, documents: Documents, draft: Draft[RecordBody], race: Race) -> Rule[tuple[bool, Seen]]:
        key = RECORDS + self.key
        purges = self.purge and self.value is None and not draft.body.keep
        if purges and not self.message:
            return (yield from documents.compete(Swap(key, draft.seen.version, None), race))
        swapped, seen = yield from documents.compete(documents.write(key, draft), race)
        if swapped and purges:
            # A deletion cannot send a notification, so a tombstone was written first. Now delete the tombstone.
            yield from documents.swap(Swap(key, seen.version, None))
            seen = seen._replace(value=None, version=None)
        return swapped, seen

    def end(self) -> bool:
        """Clean up after the last attempt.

        Return False if a write may still be applied. The key then stays in the lease until ``invalidate`` runs.
        """
        if self.hold is not None and self.noted and self.sent_on is None:
            self.noted = False
            self.hold.writes[self.key] -= 1
            if not self.hold.writes[self.key]:
                del self.hold.writes[self.key]
        return not self.noted

    def invalidate(self, rules: LeaseRules) -> Rule[None]:
        """Make sure that an unacknowledged swap can no longer be applied, and stop tracking it.

        Otherwise the keys of such writes would accumulate in the entry of a long-lived lease.
        """
        assert self.hold is not None
        yield from rules.names.invalidate((Unsettled(self.key, self.hold.entry.token),))
        self.sent_on = None
        self.end()

    def _applied_version(self, seen: Seen, body: RecordBody) -> int:
        """Return the version created by an earlier write whose response was lost, or 0 if it was not applied."""
        if self.sent_on is None or self.sent_on[0].version == seen.version:
            return 0
        recent = body.recent
        before = self.sent_on[1]
        self.sent_on = None
        if self.id in recent or any(version <= before for version in recent.values()):
            return recent.get(self.id, 0)
        if len(recent) < RECENT_KEPT and (not before or (self.purge and self.expected_version is None)):
            # Either another write created the record, or the value that this write was meant to delete is already gone.
            return before
        raise Indeterminate(
            f"{self.about}: the response was lost and the record has changed since, so the write may have been applied",
            "read the record before retrying",
        )

    def _presumed_state(self, documents: Documents) -> Cached | None:
        """Return the presumed state of the record, so that a write without a lease can skip the initial read."""
        cached = documents.records.take(RECORDS + self.key)
        if self.sent_on is not None or documents.reading_age() > CLOCK_READING_MAX_AGE_S:
            return None
        if cached is None or self.expected_version not in (None, _version_of(cached.body)):
            cached = Cached(Seen(None, None, None), RecordBody()) if self.expected_version == 0 else None
        return None if cached is None or (self.value is None and cached.body.value is None) else cached

    def _last_write(self, rules: LeaseRules, hold: Hold) -> LastWrite | None:
        """Pop this record from ``Hold.written``, and return it if the write can skip the read and the lease check."""
        if self.noted or (last := hold.written.pop(self.key, None)) is None:
            return None
        version_matches = self.expected_version in (None, last.body.version)
        recent = rules.documents.clock() < last.noted_at + NOTE_S
        return last if version_matches and recent and rules.may_write(hold) else None

    def _count(self, hold: Hold) -> None:
        if not self.noted:
            self.noted = True
            hold.writes[self.key] += 1

    def _note(self, rules: LeaseRules, hold: Hold, bound: str) -> Rule[None]:
        if (yield from rules.note_writes(hold)):
            return
        if self.sent_on is not None:
            raise Indeterminate(
                f"{self.about}: the response was lost and the lease has ended, so the write may have been applied",
                "read the record to find out",
            )
        raise fenced_error(self.about, bound, hold.name, hold.entry.token)

    def _new_body(self, before: RecordBody, version: int) -> RecordBody:
        body = copy(before)
        body.version = version
        body.recent = dict([*before.recent.items(), (self.id, version)][-RECENT_KEPT:])
        body.value = None if self.value is None else base64.b64encode(self.value).decode()
        body.position = StoredPosition(*self.position[:3]) if self.position else None
        bound = self.hold if self.value is not None else None
        body.name, body.token = (bound.name, bound.entry.token) if bound else ("", None)
        return body

    def _result(self, version: int) -> Record | bool:
        return self.value is None or Record(self.value, version, self.hold.entry.token if self.hold else None)
