"""Renews, releases and revokes leases. Each operation is a single compare-and-swap on the lease's document."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from tenure.core.arguments import AcquireSpec
from tenure.core.codec import keep_unknown
from tenure.core.lease_state import RENEW_AT, local_deadline
from tenure.core.values import Outcome
from tenure.runtime.errors import LossReason
from tenure.stores.rules import waiters
from tenure.stores.rules.bodies import NameBody, RecordBody, StoredEvent
from tenure.stores.rules.documents import WAKE_ALL, Changed, Documents, Draft
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.holders import Stamp, StoredHolder
from tenure.stores.rules.names import (
    NAMES,
    NOTES_MAX_BYTES,
    Names,
    check_room,
    events,
    holder,
    update,
    was_revoked,
)
from tenure.stores.rules.requests import Rule
from tenure.stores.store import Seen

REVOCATIONS_KEPT: Final = 8
# The maximum time until a holder notices a revocation, if the store does not notify it.
CONFIRM_EVERY_S: Final = 10.0
# Releasing a lease with less than this time left does not need a durable write. If a crash loses the release, the lease
# soon expires anyway.
LAZY_RELEASE_S: Final = 60.0
# After a forced revocation, the holder's fenced transactions have this long to finish.
REVOKED_TRANSACTION_S: Final = 2.0
# A renewal may pause to let other clients write, but for no more than this fraction of the lease's remaining time.
RENEWAL_PAUSE: Final = 0.25

# The holder's new entry and the end of its lease, or why it has none.
_Renewed = tuple[StoredHolder, float] | LossReason


class LastWrite(NamedTuple):
    """The result of a holder's last write to a record.

    ``noted_at`` is the time at which the record's key was added to the holder's lease entry.
    """

    seen: Seen
    body: RecordBody
    noted_at: float


@dataclass(slots=True)
class Hold:
    """The holder's local state for a lease. Times come from the monotonic clock.

    Attributes:
        entry: the lease entry that the holder last wrote, or is about to write.
        granted_at: a time shortly after the grant, from which ``min_lease_time`` is measured.
        end: the latest expiry that was requested. Renewals never write an earlier one, because any of them may turn out
            to be the last one applied.
        deadline: the time until which the holder may safely work.
        epoch: the epoch of the last confirmed renewal.
        writes: for each record key, the number of writes whose outcome is unknown.
        written: the records that were written since the holder last updated its entry.
        renewals_per_s: the combined renewal rate of all processes that held the name at the time of the grant.
        previous: the event that ended the previous lease in this slot.
        released: whether a release has started, after which no renewals or writes are sent.
        release_event: the event number that the first release attempt used.
        gone: whether a record write has found that the lease no longer exists in the store.
        provisional: whether ``acquire_all`` has shortened the lease while it waits for another name.
    """

    name: str
    entry: StoredHolder
    granted_at: float
    end: float
    deadline: float
    epoch: str
    writes: Counter[str] = field(default_factory=Counter)
    written: dict[str, LastWrite] = field(default_factory=dict)
    renewals_per_s: float = 0.0
    previous: StoredEvent | None = None
    released: bool = False
    release_event: int = 0
    gone: bool = False
    provisional: bool = False


def _conflicting_holders(body: NameBody, mine: StoredHolder) -> list[StoredHolder]:
    return [each for each in body.holders if each.slot == mine.slot or 1 in (each.max_leaders, mine.max_leaders)]


class LeaseRules:
    """Renews, releases and revokes leases for one process. See ``Names`` for the ``fences`` argument."""

    def __init__(self, documents: Documents, grace: Grace, fences: bool) -> None:
        self.documents = documents
        self.grace = grace
        self.names = Names(documents, fences)

    def deadline(self, done: Changed[NameBody, Any], end: float) -> float:
        """Return the holder's deadline, counted from before the request so that a slow response cannot extend it."""
        return local_deadline(done.began, int(min(end - done.began, self.grace.trust_s(done.epoch)) * 1000))

    def renew_every_s(self, spec: AcquireSpec, epoch: str) -> float:
        """Return the seconds between renewals. For a lease without ``auto_extend``, this is the interval between
        validity checks.
        """
        trust_s = self.grace.trust_s(epoch)
        return min(CONFIRM_EVERY_S, (min(spec.lease_ms / 1000, trust_s) if spec.auto_extend else trust_s) * RENEW_AT)

    def with_options(self, entry: StoredHolder, spec: AcquireSpec, epoch: str) -> StoredHolder:
        """Return ``entry`` with the options of ``spec`` applied."""
        return entry._replace(
            lease_time=spec.lease_ms / 1000,
            renew_every=round(self.renew_every_s(spec, epoch), 3) if spec.auto_extend else 0.0,
        )

    # Operations by the holder.

    def change_options(self, hold: Hold, spec: AcquireSpec) -> Rule[LossReason | None]:
        """Renew a lease with different options.

        This can shorten the lease, so it must only be used before the lease is returned to the application.
        """
        now = self.documents.clock()
        seconds = spec.lease_ms / 1000
        # Shorten the local deadline first, because the write may be applied even if its response is lost.
        hold.end = min(hold.end, now + seconds)
        hold.deadline = min(hold.deadline, local_deadline(now, spec.lease_ms))
        hold.entry = self.with_options(hold.entry, spec, hold.epoch)
        return (yield from self.renew(hold, seconds))

    def renew(self, hold: Hold, seconds: float, *, manual: bool = False) -> Rule[LossReason | None]:
        """Extend a lease to at least ``seconds`` from now. Return None on success, or the reason that it was lost."""
        if hold.entry.ended:
            # The store has admitted a call of a rate limit, and that cannot be lost.
            return None
        pause_max_s = (hold.deadline - self.documents.clock()) * RENEWAL_PAUSE
        done = yield from self.names.change(hold.name, self._renewal(hold, seconds, manual), pause_max_s)
        return self._renewed(hold, done)

    def renew_together(self, holds: Sequence[tuple[Hold, float]]) -> Rule[list[bool]]:
        """Try once to renew leases with different names. Return for each whether it is done, or needs ``renew``."""
        edits = {NAMES + hold.name: self._renewal(hold, seconds, False) for hold, seconds in holds}
        changed = yield from self.documents.change_cached(edits)
        results = [(hold, changed.get(NAMES + hold.name)) for hold, _ in holds]
        return [done is not None and self._renewed(hold, done) is None for hold, done in results]

    def _renewal(self, hold: Hold, seconds: float, manual: bool) -> Callable[[Draft[NameBody]], _Renewed]:
        def edit(draft: Draft[NameBody]) -> _Renewed:
            now = self.documents.clock()
            mine = self._live_entry(hold, draft)
            if isinstance(mine, LossReason):
                return mine
            if mine.revoked:
                return LossReason.REVOKED
            hold.end = max(hold.end, now + seconds)
            # Start from the local entry, because the stored one may have outdated options.
            renewed = hold.entry._replace(stamp=self.documents.stamp(hold.end - now))
            mine = self._rewrite(hold, draft.body, keep_unknown(mine, renewed))
            if manual:
                self.names.add_event(draft.body, "extended", mine)
                # Notify the first waiter, because its polling schedule only anticipates automatic renewals.
                waiters.wake_first(draft)
            return mine, hold.end

        return edit

    def _renewed(self, hold: Hold, done: Changed[NameBody, _Renewed]) -> LossReason | None:
        if isinstance(done.value, LossReason):
            return done.value
        if self.documents.clock() >= hold.deadline:
            return LossReason.EXPIRED
        (hold.entry, end) = done.value
        hold.epoch = done.epoch
        hold.deadline = max(hold.deadline, self.deadline(done, end))
        return None

    def note_writes(self, hold: Hold) -> Rule[bool]:
        """Add the keys in ``hold.writes`` to the holder's stored entry. Return False if the lease has been lost.

        A holder whose lease was revoked without ``force`` may keep writing until the lease expires.
        """

        def edit(draft: Draft[NameBody]) -> bool:
            mine = self._live_entry(hold, draft)
            if isinstance(mine, LossReason):
                return False
            if len(hold.writes) > len(mine.writes):
                check_room(draft, NOTES_MAX_BYTES)
            # Write even if the entry already lists these keys, because an earlier update that omits them may still be
            # in flight.
            draft.force = True
            self._rewrite(hold, draft.body, mine)
            return True

        if self.may_write(hold) and not (yield from self.names.grow(hold.name, edit)).value:
            hold.gone = True
        return self.may_write(hold)

    def may_write(self, hold: Hold) -> bool:
        """Return whether the lease is still valid, according to the holder's local state."""
        return not (hold.released or hold.gone) and self.documents.clock() < hold.deadline

    def verify(self, hold: Hold, body: NameBody, epoch: str) -> Rule[LossReason | None]:
        """Check a lease against a freshly read document. Return None if it is valid, or the reason that it was lost."""
        mine = holder(body, hold.entry.id)
        if epoch == hold.epoch and mine is not None and not mine.revoked and not mine.ended:
            return None
        # Check again, because a renewal may have restored the holder's entry since the document was read.
        return (yield from self.renew(hold, 0.0))

    def release(self, hold: Hold, outcome: Outcome, min_s: float) -> Rule[bool]:
        """Release a lease, and return whether it was still held.

        The slot stays occupied until ``min_s`` seconds after the grant.
        """
        hold.released = True
        if hold.entry.ended:
            if outcome is Outcome.NOT_STARTED:
                yield from self.names.change(hold.name, functools.partial(self._free_slot, hold.entry.id))
            return True

        def edit(draft: Draft[NameBody]) -> bool:
            body = draft.body
            now = self.documents.clock()
            token = hold.entry.token
            mine = holder(body, hold.entry.id)
            if mine.ended if mine else any(each.kind == "released" and each.token == token for each in events(body)):
                return True
            if mine is None and now < hold.deadline:
                mine = self._reinstate(hold, draft)
            if mine is None:
                # An earlier attempt may have succeeded, and its event may since have been dropped from the history.
                return (
                    0 < hold.release_event <= body.dropped_event
                    and now < hold.deadline
                    and not was_revoked(body, token)
                )
            self._drop_older_conflicting_holders(body, mine)
            if hold.writes or mine.writes:
                mine = mine._replace(writes=tuple(hold.writes))
            keep_s = hold.granted_at + min_s - now
            keeps_slot = keep_s > 0 and outcome is not Outcome.NOT_STARTED
            self._end(
                draft,
                mine._replace(used=True) if keeps_slot else mine,
                outcome,
                self.documents.stamp(keep_s) if keeps_slot else None,
            )
            hold.release_event = hold.release_event or body.newest_event
            draft.durable = keeps_slot or hold.end - now >= LAZY_RELEASE_S
            return True

        return (yield from self.names.change(hold.name, edit)).value

    def _free_slot(self, acquisition: str, draft: Draft[NameBody]) -> None:
        if mine := holder(draft.body, acquisition):
            self._end(draft, mine, Outcome.NOT_STARTED, None)

    def _live_entry(self, hold: Hold, draft: Draft[NameBody]) -> StoredHolder | LossReason:
        if hold.released or self.documents.clock() >= hold.deadline:
            return LossReason.EXPIRED
        mine = holder(draft.body, hold.entry.id) or self._reinstate(hold, draft)
        if mine is None or mine.ended:
            return LossReason.REVOKED if was_revoked(draft.body, hold.entry.token) else LossReason.NOT_HELD
        return mine

    def _rewrite(self, hold: Hold, body: NameBody, mine: StoredHolder) -> StoredHolder:
        """Update the holder's stored entry.

        This removes the keys of finished writes from the entry, so the next write to those records must add them again.
        """
        hold.written = {}
        self._drop_older_conflicting_holders(body, mine)
        return update(body, mine._replace(used=True, writes=tuple(hold.writes)))

    def _reinstate(self, hold: Hold, draft: Draft[NameBody]) -> StoredHolder | None:
        """Restore a holder entry that the store has lost.

        Do nothing if the name has been granted again since, which can happen if the grace period is disabled or
        skipped.
        """
        body = draft.body
        mine = hold.entry
        if draft.seen.epoch in (hold.epoch, body.epoch) or was_revoked(body, mine.token):
            return None
        if any(other.token > mine.token and other.used for other in _conflicting_holders(body, mine)):
            # A newer holder is active, so the store must also have lost the revocation of this lease. Unused grants are
            # ignored here, because they were written during the grace period and will be withdrawn.
            return None
        body.holders += (mine,)
        body.token = max(body.token, mine.token)
        return mine

    def _drop_older_conflicting_holders(self, body: NameBody, mine: StoredHolder) -> None:
        """Remove older holders that conflict with this lease.

        Their leases ended before this one was granted, so they can only have reappeared because the store lost writes.
        """
        for other in _conflicting_holders(body, mine):
            if other.token < mine.token:
                self.names.drop(body, other)

    def _end(self, draft: Draft[NameBody], entry: StoredHolder, outcome: Outcome, keep: Stamp | None) -> None:
        """End a lease.

        ``keep`` is the rest of the lease's ``min_lease_time``, during which its slot stays occupied.
        """
        body = draft.body
        if keep is not None and not entry.revoked:
            self.names.end_but_keep_slot(body, entry, keep)
            # Notify the first waiter, so that it knows when the slot will become free.
            waiters.wake_first(draft)
        else:
            self.names.drop(body, entry)
        self.names.add_event(body, "released", entry, outcome.name.lower())
        waiters.start_next_turn(self.documents, draft)

    # Operations on the leases of other processes.

    def revoke(
        self, name: str, slot: int | None, token: int | None, force: bool, revocation: str
    ) -> Rule[Changed[NameBody, int]]:
        """Revoke the matching leases, and return how many there were.

        The id ``revocation`` is stored in the document, so that a retry does not also revoke the next holder's lease.
        """

        def edit(draft: Draft[NameBody]) -> int:
            body = draft.body
            if revocation in body.revocations:
                return len(body.revocations[revocation])
            self.names.prune(body)
            live = [each for each in body.holders if slot in (None, each.slot) and not each.ended]
            found = [each for each in live if token in (None, each.token) and (force or not each.revoked)]
            for entry in found:
                self.names.add_event(body, "revoked", entry, "forced" if force else "marked")
                if force:
                    expires_soon = self.documents.lease_left(entry) < REVOKED_TRANSACTION_S
                    self.names.drop(body, entry, None if expires_soon else self.documents.stamp(REVOKED_TRANSACTION_S))
                else:
                    update(body, entry._replace(revoked=True))
            if found:
                revocations = [*body.revocations.items(), (revocation, [entry.token for entry in found])]
                body.revocations = dict(revocations[-REVOCATIONS_KEPT:])
                draft.wake = WAKE_ALL
            return len(found)

        return self.names.change(name, edit)
