"""Renewals, releases and revocations. Each is one swap of the name's document."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from tenure.core.arguments import AcquireSpec
from tenure.core.errors import LossReason
from tenure.core.lease_state import RENEW_AT, local_deadline
from tenure.core.values import Outcome
from tenure.stores.rules import waiters
from tenure.stores.rules.bodies import NameBody, RecordBody, Stamp, StoredEvent, StoredHolder
from tenure.stores.rules.documents import EVERYBODY, Changed, Documents, Draft
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.names import (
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
# A holder learns of a revocation within this time, if the store does not notify it.
CONFIRM_EVERY_S: Final = 10.0
# If a crash loses a release, the lease expires instead. That is acceptable for a lease that has less than this time left.
LAZY_RELEASE_S: Final = 60.0
# After a forced revocation, the holder's fenced transactions have this long to finish.
REVOKED_TRANSACTION_S: Final = 2.0
# The part of its remaining time for which a renewal may give way to other callers.
RENEWAL_PAUSE: Final = 0.25


class LastWrite(NamedTuple):
    """A record as its holder last wrote it, and when the record was noted in the lease."""

    seen: Seen
    body: RecordBody
    noted_at: float


@dataclass(slots=True)
class Hold:
    """What a holder knows about its lease. Times are by its monotonic clock.

    Attributes:
        entry: as the holder last wrote it, or is about to.
        granted_at: a time after the grant, from which ``min_lease_time`` counts.
        end: the latest end that was requested. No stamp ends earlier, because any of them may be the one that counts.
        deadline: until when the holder may work.
        epoch: of the last confirmed renewal.
        writes: by record, the number of writes whose outcome is not known.
        written: the records that were written since the holder last edited its entry.
        renewals_per_s: how often the processes that held the name at the grant rewrite its document.
        previous: the event that ended the slot's last lease.
        released: a release has begun, so no renewal and no write follows.
        release_event: the number of the event that the first attempt to release was to write.
        gone: a record write has found that the store no longer lists the lease.
        provisional: ``acquire_all`` has shortened the lease while it waits for another name.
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


def _rivals(body: NameBody, mine: StoredHolder) -> list[StoredHolder]:
    return [each for each in body.holders if each.slot == mine.slot or 1 in (each.max_leaders, mine.max_leaders)]


class LeaseRules:
    """The rules by which one process keeps and ends leases. See ``Names`` for ``fences``."""

    def __init__(self, documents: Documents, grace: Grace, fences: bool) -> None:
        self.documents = documents
        self.grace = grace
        self.names = Names(documents, fences)

    def deadline(self, done: Changed[NameBody, Any], end: float) -> float:
        """The holder counts from before it sent the swap, so a slow answer cannot prolong the lease."""
        return local_deadline(done.began, int(min(end - done.began, self.grace.trust_s(done.epoch)) * 1000))

    def renew_every_s(self, spec: AcquireSpec, epoch: str) -> float:
        """How often a lease is renewed or, without ``auto_extend``, confirmed."""
        trust_s = self.grace.trust_s(epoch)
        return min(CONFIRM_EVERY_S, (min(spec.lease_ms / 1000, trust_s) if spec.auto_extend else trust_s) * RENEW_AT)

    def with_options(self, entry: StoredHolder, spec: AcquireSpec, client: str, epoch: str) -> StoredHolder:
        """Return ``entry`` with the options of ``spec``. Its ``min_lease_time`` counts from now."""
        client = client if spec.free_early else ""
        return entry._replace(
            lease_time=spec.lease_ms / 1000,
            renew_every=round(self.renew_every_s(spec, epoch), 3) if spec.auto_extend else 0.0,
            client=client,
            minimum=self.documents.stamp(spec.min_ms / 1000) if client and spec.min_ms else None,
        )

    # Holders.

    def change_options(self, hold: Hold, spec: AcquireSpec, client: str) -> Rule[LossReason | None]:
        """Renew a lease with other options. This may shorten it, so the caller must not have received the lease yet."""
        now, seconds = self.documents.clock(), spec.lease_ms / 1000
        # Before the write, which may take effect without an answer.
        hold.end = min(hold.end, now + seconds)
        hold.deadline = min(hold.deadline, local_deadline(now, spec.lease_ms))
        hold.entry = self.with_options(hold.entry, spec, client, hold.epoch)
        return (yield from self.renew(hold, seconds))

    def renew(self, hold: Hold, seconds: float, *, by_hand: bool = False) -> Rule[LossReason | None]:
        """Confirm a lease, and make it last at least ``seconds`` from now. Returns why it is over, if it is."""
        clock = self.documents.clock

        def edit(draft: Draft[NameBody]) -> tuple[StoredHolder, float] | LossReason:
            now = clock()
            mine = self._live_entry(hold, draft)
            if isinstance(mine, LossReason):
                return mine
            if mine.revoked:
                return LossReason.REVOKED
            hold.end = max(hold.end, now + seconds)
            # Not the stored entry, which may have earlier options.
            mine = self._rewrite(hold, draft.body, hold.entry._replace(stamp=self.documents.stamp(hold.end - now)))
            if by_hand:
                self.names.add_event(draft.body, "extended", mine)
                # Waiters cannot predict this extension: see ``GrantRules.next_poll_s``.
                waiters.wake_first(draft)
            return mine, hold.end

        done = yield from self.names.change(hold.name, edit, (hold.deadline - clock()) * RENEWAL_PAUSE)
        if isinstance(done.value, LossReason):
            return done.value
        if clock() >= hold.deadline:
            return LossReason.EXPIRED
        (hold.entry, end), hold.epoch = done.value, done.epoch
        hold.deadline = max(hold.deadline, self.deadline(done, end))
        return None

    def note_writes(self, hold: Hold) -> Rule[bool]:
        """Put ``hold.writes`` into the holder's entry. Returns False if the lease is over.

        A lease that was revoked without force may write until it expires.
        """

        def edit(draft: Draft[NameBody]) -> bool:
            mine = self._live_entry(hold, draft)
            if isinstance(mine, LossReason):
                return False
            if len(hold.writes) > len(mine.writes):
                check_room(draft, NOTES_MAX_BYTES)
            # Even if the entry has these keys already: an earlier edit without them may still be in flight.
            draft.force = True
            self._rewrite(hold, draft.body, mine)
            return True

        if self.may_write(hold) and not (yield from self.names.grow(hold.name, edit)).value:
            hold.gone = True
        return self.may_write(hold)

    def may_write(self, hold: Hold) -> bool:
        """Whether the lease is live, as far as its holder knows."""
        return not (hold.released or hold.gone) and self.documents.clock() < hold.deadline

    def verify(self, hold: Hold, body: NameBody, epoch: str) -> Rule[LossReason | None]:
        """Return why a lease is over, given its document as it was just read."""
        mine = holder(body, hold.entry.id)
        if epoch == hold.epoch and mine is not None and not mine.revoked and not mine.ended:
            return None
        # A renewal may have written the holder back since the document was read.
        return (yield from self.renew(hold, 0.0))

    def release(self, hold: Hold, outcome: Outcome, min_s: float) -> Rule[bool]:
        """Free the slot, or keep it until ``min_s`` after the grant. Returns whether the lease had lasted until now."""
        hold.released = True

        def edit(draft: Draft[NameBody]) -> bool:
            body, now, token = draft.body, self.documents.clock(), hold.entry.token
            mine = holder(body, hold.entry.id)
            if mine.ended if mine else any(each.kind == "released" and each.token == token for each in events(body)):
                return True
            if mine is None and now < hold.deadline:
                mine = self._come_back(hold, draft)
            if mine is None:
                # An earlier attempt may have landed, and its event may have been dropped since.
                return (
                    0 < hold.release_event <= body.dropped_event
                    and now < hold.deadline
                    and not was_revoked(body, token)
                )
            self._prevail(body, mine)
            if hold.writes or mine.writes:
                mine = mine._replace(writes=tuple(hold.writes))
            keep_s = hold.granted_at + min_s - now
            keeps = keep_s > 0 and outcome is not Outcome.NOT_STARTED
            self._end(
                draft,
                mine._replace(used=True) if keeps else mine,
                outcome,
                self.documents.stamp(keep_s) if keeps else None,
            )
            hold.release_event = hold.release_event or body.newest_event
            draft.durable = keeps or hold.end - now >= LAZY_RELEASE_S
            return True

        return (yield from self.names.change(hold.name, edit)).value

    def _live_entry(self, hold: Hold, draft: Draft[NameBody]) -> StoredHolder | LossReason:
        if hold.released or self.documents.clock() >= hold.deadline:
            return LossReason.EXPIRED
        mine = holder(draft.body, hold.entry.id) or self._come_back(hold, draft)
        if mine is None or mine.ended:
            return LossReason.REVOKED if was_revoked(draft.body, hold.entry.token) else LossReason.NOT_HELD
        return mine

    def _rewrite(self, hold: Hold, body: NameBody, mine: StoredHolder) -> StoredHolder:
        """Update the holder's own entry. This drops the notes of writes that have ended, so no later write may build on them."""
        hold.written = {}
        self._prevail(body, mine)
        return update(body, mine._replace(used=True, writes=tuple(hold.writes)))

    def _come_back(self, hold: Hold, draft: Draft[NameBody]) -> StoredHolder | None:
        """Write back a holder that the store has lost, unless the name was granted since: the grace period may be off or skipped."""
        body, mine = draft.body, hold.entry
        if draft.seen.epoch in (hold.epoch, body.epoch) or was_revoked(body, mine.token):
            return None
        if any(other.token > mine.token and other.used for other in _rivals(body, mine)):
            # The store has lost a revocation, too. A newer grant that is not used was made in the grace period, and is given back.
            return None
        body.holders += (mine,)
        body.token = max(body.token, mine.token)
        return mine

    def _prevail(self, body: NameBody, mine: StoredHolder) -> None:
        """Drop older rivals. They had ended before this lease was granted, so only a store that lost writes can list them."""
        for other in _rivals(body, mine):
            if other.token < mine.token:
                self.names.drop(body, other)

    def _end(
        self,
        draft: Draft[NameBody],
        entry: StoredHolder,
        outcome: Outcome,
        keep: Stamp | None,
        abort_after: Stamp | None = None,
    ) -> None:
        """Release a lease. ``keep`` is the rest of its ``min_lease_time``. See ``Names.drop`` for ``abort_after``."""
        body = draft.body
        if keep is not None and not entry.revoked:
            self.names.end_but_keep_slot(body, entry, keep, abort_after)
            # The first waiter learns when the slot will be free.
            waiters.wake_first(draft)
        else:
            self.names.drop(body, entry, abort_after)
        self.names.add_event(body, "released", entry, outcome.name.lower())
        if outcome is Outcome.COMPLETED:
            self.names.count(body, entry, "completed")
        elif outcome in (Outcome.FAILED, Outcome.LOST):
            self.names.count(body, entry, "failed")
        waiters.call_next(self.documents, draft)

    # Other processes.

    def revoke(
        self, name: str, slot: int | None, token: int | None, force: bool, revocation: str
    ) -> Rule[Changed[NameBody, int]]:
        """End leases as an operator, and count them. The document keeps the id ``revocation``, so that a retry spares their successors."""

        def edit(draft: Draft[NameBody]) -> int:
            body = draft.body
            if revocation in body.revocations:
                return len(body.revocations[revocation])
            self.names.tidy(body)
            live = [each for each in body.holders if slot in (None, each.slot) and not each.ended]
            found = [each for each in live if token in (None, each.token) and (force or not each.revoked)]
            for entry in found:
                self.names.add_event(body, "revoked", entry, "forced" if force else "marked")
                if force:
                    soon = self.documents.left(entry.stamp) < REVOKED_TRANSACTION_S
                    self.names.drop(body, entry, None if soon else self.documents.stamp(REVOKED_TRANSACTION_S))
                else:
                    update(body, entry._replace(revoked=True))
            if found:
                revocations = [*body.revocations.items(), (revocation, [entry.token for entry in found])]
                body.revocations, draft.wake = dict(revocations[-REVOCATIONS_KEPT:]), EVERYBODY
            return len(found)

        return self.names.change(name, edit)

    def client_ended(self, name: str, client: str) -> Rule[int]:
        """Release the leases of a client whose process has died, and take it out of the queue. Returns the number of leases.

        A renewal that is still in flight fails on the version, as it does after an expiry.
        """

        def edit(draft: Draft[NameBody]) -> int:
            body, before = draft.body, draft.body.waiters
            waiters.leave(body, lambda waiter: waiter.client == client)
            ended = [each for each in body.holders if each.client == client and not each.ended]
            for entry in ended:
                keep = entry.minimum if entry.minimum and self.documents.left(entry.minimum) > 0 else None
                self._end(draft, entry, Outcome.PROCESS_ENDED, keep, self.documents.stamp(0.0))
            if body.waiters != before:
                waiters.call_next(self.documents, draft)
            return len(ended)

        return (yield from self.names.change(name, edit)).value
