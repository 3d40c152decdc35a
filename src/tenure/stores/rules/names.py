"""Shared helpers for editing the document that is stored for each lease name. ``NameBody`` defines its contents."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final, TypeVar

from tenure.core.arguments import read_metadata
from tenure.core.values import EventKind, version_in
from tenure.runtime.errors import ProtocolError, Unavailable
from tenure.stores.rules.bodies import FormerHolder, NameBody, RecordBody, StoredEvent, Unsettled, decode
from tenure.stores.rules.contention import PAUSE_MAX_S
from tenure.stores.rules.documents import Changed, Documents, Draft, refused
from tenure.stores.rules.holders import Stamp, StoredHolder
from tenure.stores.rules.requests import Rule
from tenure.stores.store import RECORDS, Seen

NAMES: Final = "n/"
EVENTS_KEPT: Final = 16
# Once a document exceeds ``GROWTH_MAX_BYTES``, new holders are rejected. Once it exceeds
# ``NOTES_MAX_BYTES``, so are new waiters and record writes. The remaining space is reserved for edits that must never
# fail: renewals, releases, revocations and expirations.
GROWTH_MAX_BYTES: Final = 160 * 1024
NOTES_MAX_BYTES: Final = 172 * 1024
# The pending writes of former holders are invalidated in batches of this size, saving progress after each batch.
SETTLE_BATCH_SIZE: Final = 32

T = TypeVar("T")


class _Full(Exception):
    """The document is too large for an edit that would add to it."""


def has_room(draft: Draft[NameBody], limit: int) -> bool:
    return len(draft.seen.value or b"") <= limit


def check_room(draft: Draft[NameBody], limit: int) -> None:
    """Abort an edit if the document is larger than ``limit``. Edits that call this must be run with ``Names.grow``."""
    if not has_room(draft, limit):
        raise _Full


def holder(body: NameBody, acquisition: str) -> StoredHolder | None:
    for each in body.holders:
        if each.id == acquisition:
            return each
    return None


def update(body: NameBody, entry: StoredHolder) -> StoredHolder:
    """Replace the holder that has the same id."""
    body.holders = tuple([entry if each.id == entry.id else each for each in body.holders])
    return entry


def events(body: NameBody) -> list[StoredEvent]:
    return [StoredEvent.parse(line) for line in body.events]


def was_revoked(body: NameBody, token: int) -> bool:
    return any(token in tokens for tokens in body.revocations.values())


class Names:
    """Edits the document that stores the holders and waiters of each lease.

    Args:
        fences: whether the store supports fenced transactions.
    """

    def __init__(self, documents: Documents, fences: bool) -> None:
        self._documents = documents
        self._fences = fences

    # In-memory edits.

    def add_event(self, body: NameBody, kind: EventKind, entry: StoredHolder, reason: str = "") -> None:
        number = body.newest_event = self._documents.number_after(body.newest_event)
        version = version_in(read_metadata(entry.metadata.encode())) if kind == "granted" and entry.metadata else None
        at = self._documents.time_in(body)
        if kind in ("expired", "vacated"):
            # Use the time at which the lease expired, because that may have gone unnoticed for a long time.
            at = max(body.at, min(at, entry.stamp.store))
        event = StoredEvent(number, kind, at, entry.slot, entry.token, reason, version, entry.node)
        if len(body.events) >= EVENTS_KEPT:
            body.dropped_event = int(body.events[0].partition(" ")[0])
            body.events = body.events[1:]
        body.events += (event.line(),)

    def drop(self, body: NameBody, entry: StoredHolder, abort_after: Stamp | None = None) -> None:
        """Remove a holder and free its slot.

        Before the next grant, the holder's pending record writes must be invalidated and its fenced transactions must
        end. Those transactions may be aborted once ``abort_after`` expires, which defaults to the expiry of the lease.
        """
        body.holders = tuple([each for each in body.holders if each.id != entry.id])
        if not entry.ended:
            self._retire(body, entry, abort_after)

    def end_but_keep_slot(self, body: NameBody, entry: StoredHolder, until: Stamp) -> None:
        """End a lease, but keep its slot occupied until its ``min_lease_time`` has passed."""
        self._retire(body, entry, None)
        update(body, entry._replace(stamp=until, ended=True, writes=(), renew_every=0.0))

    def _retire(self, body: NameBody, entry: StoredHolder, abort_after: Stamp | None) -> None:
        if entry.writes:
            body.unsettled += tuple(Unsettled(key, entry.token) for key in entry.writes)
        if self._fences:
            body.former += (FormerHolder(entry.token, entry.slot, entry.max_leaders, abort_after or entry.stamp),)

    def prune(self, body: NameBody, spare: str = "") -> None:
        """Remove expired holders, except for the holder whose acquisition id is ``spare``."""
        for entry in body.holders:
            if entry.id != spare and self._documents.lease_left(entry) <= 0:
                self.drop(body, entry)
                # Of a rate limit's earlier calls, only the times are known.
                if entry.token:
                    self.add_event(body, "vacated" if entry.ended else "expired", entry)

    # Operations that make requests to the store.

    def change(
        self, name: str, edit: Callable[[Draft[NameBody]], T], pause_max_s: float = PAUSE_MAX_S
    ) -> Rule[Changed[NameBody, T]]:
        return self._documents.change(NameBody, NAMES + name, edit, pause_max_s)

    def grow(self, name: str, edit: Callable[[Draft[NameBody]], T]) -> Rule[Changed[NameBody, T]]:
        """Like ``change``, but if the document is full, remove expired entries and try once more."""
        try:
            return (yield from self.change(name, edit))
        except _Full:
            yield from self.settle(name, (yield from self.pruned(name)))
        try:
            return (yield from self.change(name, edit))
        except _Full:
            raise _full(name) from None

    def pruned(self, name: str) -> Rule[NameBody]:
        """Remove expired entries from a name's document in the store, and return the updated document."""
        return (yield from self.change(name, lambda draft: self.prune(draft.body))).body

    def settle(self, name: str, body: NameBody) -> Rule[None]:
        """Make sure that record writes still in flight from former holders (``body.unsettled``) cannot be applied.

        ``body`` must have been read from the store. Progress is saved in the document, so another call can continue if
        this one times out.
        """
        pending = body.unsettled
        while pending:
            writes = pending[:SETTLE_BATCH_SIZE]
            yield from self.invalidate(writes)

            def settled(draft: Draft[NameBody], writes: tuple[Unsettled, ...] = writes) -> None:
                draft.body.unsettled = tuple(each for each in draft.body.unsettled if each not in writes)

            remaining = set((yield from self.change(name, settled)).body.unsettled)
            pending = tuple(each for each in pending if each in remaining)

    def invalidate(self, writes: tuple[Unsettled, ...]) -> Rule[None]:
        """Rewrite each record with a new version, so that a delayed write that has not been applied yet will fail."""
        documents = self._documents
        keys = sorted({RECORDS + each.key for each in writes})
        records = _readable(dict(zip(keys, (yield from documents.read_all(keys)), strict=True)))
        while records:
            for draft in records.values():
                draft.body.keep = True
            answers = yield from documents.swap_all([documents.write(key, draft) for key, draft in records.items()])
            changed = _readable({key: seen for key, (done, seen) in zip(records, answers, strict=True) if not done})
            records = {key: draft for key, draft in changed.items() if not _written_by_others(key, draft.body, writes)}


def _readable(found: dict[str, Seen]) -> dict[str, Draft[RecordBody]]:
    """Decode the records, skipping unreadable ones.

    An unreadable record has changed since its writer read it, so it needs no invalidation and must not block the lease.
    """
    drafts = {}
    for key, seen in found.items():
        with contextlib.suppress(ProtocolError):
            drafts[key] = Draft(decode(RecordBody, key, seen.value), seen)
    return drafts


def _written_by_others(key: str, record: RecordBody, writes: tuple[Unsettled, ...]) -> bool:
    """Return whether a current holder has just written the record, which also invalidates any delayed writes.

    A write by the former holder does not count, because that holder could follow it with another write without checking
    its lease again.
    """
    return record.token is not None and Unsettled(key.removeprefix(RECORDS), record.token) not in writes


def _full(name: str) -> Unavailable:
    return refused(
        f"the document for {name!r} has no room for more holders",
        "use less metadata, or split the group over several names",
    )
