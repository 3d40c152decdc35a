"""The queue of callers that wait for a name."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tenure.stores.rules.bodies import NameBody, StoredEvent, StoredWaiter
from tenure.stores.rules.documents import EVERYBODY, Documents, Draft
from tenure.stores.rules.names import NOTES_MAX_BYTES, has_room

WAITERS_MAX: Final = 100
# How long the first waiter has to take a free slot.
TURN_S: Final = 2.0
# The same after an expiry. Every waiter knows when that is due, and the first one has often died together with the holder.
TURN_AFTER_EXPIRY_S: Final = 0.25


def is_first(body: NameBody, acquisition: str) -> bool:
    return bool(body.waiters) and body.waiters[0].id == acquisition


def join(draft: Draft[NameBody], waiter: StoredWaiter) -> None:
    """A caller that finds the queue full waits outside it, and tries again with each poll."""
    body = draft.body
    if waiter not in body.waiters and len(body.waiters) < WAITERS_MAX and has_room(draft, NOTES_MAX_BYTES):
        body.waiters += (waiter,)


def leave(body: NameBody, leaves: Callable[[StoredWaiter], bool]) -> None:
    if body.waiters:
        if leaves(body.waiters[0]):
            body.turn = None
        body.waiters = tuple(each for each in body.waiters if not leaves(each))


def wake_first(draft: Draft[NameBody]) -> None:
    if draft.body.waiters:
        draft.wake = draft.wake or draft.body.waiters[0].id


def call_next(documents: Documents, draft: Draft[NameBody]) -> None:
    """Start the first waiter's turn if a slot is free. Candidates do not queue, so they are all woken."""
    body = draft.body
    if body.holders and len(body.holders) >= min(each.max_leaders for each in body.holders):
        return
    if body.waiters and body.turn is None:
        expired = bool(body.events) and StoredEvent.parse(body.events[-1]).kind in ("expired", "vacated")
        body.turn = documents.stamp(TURN_AFTER_EXPIRY_S if expired else TURN_S)
    wake_first(draft)
    if body.candidates:
        draft.wake = EVERYBODY
