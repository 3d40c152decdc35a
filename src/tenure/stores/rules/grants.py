"""Acquires leases. Granting a lease takes a single compare-and-swap on the lease's document."""

from __future__ import annotations

import functools
import itertools
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from tenure.core.arguments import AcquireSpec
from tenure.core.values import Outcome
from tenure.stores.rules import waiters
from tenure.stores.rules.bodies import NameBody, StoredEvent, StoredWaiter
from tenure.stores.rules.calls import call_stamp, with_whole
from tenure.stores.rules.documents import SLACK_S, WAKE_ALL, Blocked, Draft
from tenure.stores.rules.holders import Stamp, StoredHolder
from tenure.stores.rules.leases import Hold, LeaseRules
from tenure.stores.rules.names import GROWTH_MAX_BYTES, NAMES, check_room, holder, update
from tenure.stores.rules.requests import EndTransactions, Rule

# A grant is withdrawn if the store takes longer than this to confirm it. During such a delay, the document may have
# been created, used and deleted again, so the grant's fencing token could be too low.
CONFIRM_S: Final = 60.0
# The period of a rate limit's call is stamped before the write, and other processes allow only ``SLACK_S`` for the time
# until the call begins. After a slower write, it is stamped again, but only once, so that a slow store admits calls.
CALL_CONFIRM_S: Final = SLACK_S / 2
# A waiter polls this long after the holder's renewal is due, but leaves at least ``POLL_GAP_S`` between polls.
RENEWAL_LAG_S: Final = 0.03
POLL_GAP_S: Final = 0.1


class Refusal(NamedTuple):
    """The reason that an attempt did not acquire the lease, and the seconds to wait before the next attempt.

    Attributes:
        why: ``"queue"`` means that a slot is free but reserved for the first waiter, during the interval whose id is
            ``turn``. ``"fenced"`` means that a slot is free but a former holder's transaction is still open.
            ``"again"`` means that the attempt was inconclusive.
    """

    why: Literal["held", "queue", "grace", "fenced", "unsettled", "again"]
    seconds: float = 0.0
    turn: str = ""


@dataclass(slots=True)
class Acquisition:
    """The state of a request for one lease, which is kept across attempts.

    Attributes:
        tokens: the fencing tokens that earlier attempts may have written, each with the time and epoch in which it was
            chosen.
        queued: whether an attempt may have added this request to the queue of waiters.
        slots: the free slots that the last attempt found. That attempt tried to acquire the first one.
        blocked: the slots that were found to be blocked by a fenced transaction.
        slow_call: the rate limit's call that an earlier attempt has admitted, if that took over ``CALL_CONFIRM_S``.
    """

    name: str
    id: str
    spec: AcquireSpec
    tokens: dict[int, tuple[float, str]] = field(default_factory=dict)
    queued: bool = False
    slots: list[int] = field(default_factory=list)
    blocked: set[int] = field(default_factory=set)
    slow_call: StoredHolder | None = None

    @property
    def node(self) -> str:
        return self.spec.node_id.decode("utf-8", "replace")

    @property
    def was_repeated(self) -> bool:
        """Whether the grant took several writes, usually because another process had used the name in the meantime."""
        return len(self.tokens) > 1


class GrantRules:
    """Acquires leases for one process."""

    def __init__(self, rules: LeaseRules) -> None:
        self._rules = rules
        self._documents = rules.documents
        self._names = rules.names

    def attempt(self, request: Acquisition, wait: bool) -> Rule[Hold | Refusal]:
        """Make one attempt to acquire the lease.

        After a ``"held"`` or ``"queue"`` refusal, the request is in the queue if and only if ``wait`` is set.
        """
        clock = self._documents.clock
        if grace_s := (yield from self._rules.grace.left()):
            return Refusal("grace", grace_s)
        epoch = self._rules.grace.cleared
        try:
            done = yield from self._names.grow(request.name, functools.partial(self._grant, request, wait, epoch))
        except Blocked:
            refusal = yield from self._end_transactions(request.name)
            if len(request.slots) > 1:
                request.blocked.add(request.slots[0])
                return Refusal("again")
            request.blocked.clear()
            return refusal
        if isinstance(entry := done.value, Refusal):
            if entry.why == "unsettled":
                yield from self._names.settle(request.name, done.body)
                return Refusal("again")
            if entry.why != "again":
                request.tokens.clear()
                request.queued = wait
            return entry if done.epoch == epoch else Refusal("again")
        if not self._is_valid_grant(request, entry, done.epoch):
            yield from self.withdraw(request)
            return Refusal("again")
        if entry.ended:
            if request.slow_call is None and clock() - request.tokens[entry.token][0] > CALL_CONFIRM_S:
                request.slow_call = entry
                return Refusal("again")
            # The call only starts now.
            self._documents.time_from_now(entry.stamp)
        end = done.began + request.spec.lease_ms / 1000
        hold = Hold(request.name, entry, clock(), end, self._rules.deadline(done, end), done.epoch)
        if len(done.body.holders) > 1:
            hold.renewals_per_s = sum(
                {each.node: 1 / each.renew_every for each in done.body.holders if each.renew_every}.values()
            )
        if request.spec.wait_ms:
            earlier = map(StoredEvent.parse, reversed(done.body.events))
            hold.previous = next(
                (each for each in earlier if each.slot == entry.slot and each.token != entry.token), None
            )
        return hold if clock() < hold.deadline else Refusal("again")

    def withdraw(self, request: Acquisition) -> Rule[None]:
        """Remove any holder or waiter entry that the attempts of this acquisition have written."""

        def edit(draft: Draft[NameBody]) -> None:
            # Always write a new version, so that an earlier conditional write that is still in flight fails.
            draft.force = True
            waiters.leave(draft.body, request.id)
            if mine := holder(draft.body, request.id):
                self._abandon(draft.body, mine)
            waiters.start_next_turn(self._documents, draft)

        yield from self._names.change(request.name, edit)
        request.tokens.clear()
        request.queued = False

    def next_poll_s(self, body: NameBody, gap_s: float = POLL_GAP_S) -> float:
        """Return the seconds until a waiter should poll again: when a lease expires, or just after a renewal is due.

        A waiter measures a lease from the moment it first sees the latest renewal. The sooner it sees each renewal, the
        sooner it can take over after the lease really expires.
        """
        seconds = min(self._documents.lease_left(each) for each in body.holders)
        for each in body.holders:
            if each.renew_every and not each.revoked:
                age_s = self._documents.approximate_age(each.stamp.store, each.stamp.wall) + each.stamp.seconds
                # Once the renewal is overdue, ``abs`` makes the polling interval double each time.
                seconds = min(seconds, max(gap_s, abs(each.renew_every + RENEWAL_LAG_S - age_s)))
        return seconds

    def _end_transactions(self, name: str) -> Rule[Refusal]:
        # Remove expired holders from the store first, because they could otherwise start another fenced transaction.
        former = (yield from self._names.pruned(name)).former
        left = {each.token: self._documents.left(each.stamp) for each in former}
        if expired := tuple(token for token, left_s in left.items() if left_s <= 0):
            yield EndTransactions(NAMES + name, expired)
        return Refusal("fenced", min((left_s for left_s in left.values() if left_s > 0), default=float("inf")))

    def _is_valid_grant(self, request: Acquisition, entry: StoredHolder, epoch: str) -> bool:
        """Return whether a grant was confirmed in time, and not made during the grace period after a failover."""
        chosen_at, cleared = request.tokens.get(entry.token, (0.0, None))
        return cleared == epoch and self._documents.clock() - chosen_at < CONFIRM_S

    def _abandon(self, body: NameBody, entry: StoredHolder) -> None:
        self._names.drop(body, entry)
        self._names.add_event(body, "released", entry, "abandoned")

    def _grant(
        self, request: Acquisition, wait: bool, epoch: str | None, draft: Draft[NameBody]
    ) -> StoredHolder | Refusal:
        body = draft.body
        if draft.seen.epoch != epoch:
            return Refusal("again")
        if request.slow_call is not None:
            body.holders = with_whole(body.holders, request.slow_call)
        self._names.prune(body, spare=request.id)
        if mine := holder(body, request.id):
            # This request already holds the lease. Either the response to an earlier attempt was lost or slow, or
            # ``acquire_all`` has restarted after acquiring it.
            if self._is_valid_grant(request, mine, draft.seen.epoch) and not mine.revoked:
                mine = self._rules.with_options(mine, request.spec, draft.seen.epoch)
                return update(body, mine._replace(stamp=self._stamp(request.spec, body)))
            self._abandon(body, mine)
        refusal = self._refusal(request, draft)
        if refusal and wait:
            request.queued = True
            waiters.join(draft, StoredWaiter(request.id, request.node))
            return refusal
        if body.unsettled and not refusal:
            return Refusal("unsettled")
        was_first = waiters.is_first(body, request.id)
        waiters.leave(body, request.id)
        if refusal:
            if was_first:
                waiters.start_next_turn(self._documents, draft)
            return refusal
        return self._add_holder(request, draft)

    def _stamp(self, spec: AcquireSpec, body: NameBody) -> Stamp:
        if spec.ends_at_once:
            return call_stamp(self._documents.stamp(spec.min_ms / 1000), body.holders)
        return self._documents.stamp(spec.lease_ms / 1000)

    def _add_holder(self, request: Acquisition, draft: Draft[NameBody]) -> StoredHolder:
        documents = self._documents
        body = draft.body
        spec = request.spec
        check_room(draft, GROWTH_MAX_BYTES)
        taken = {each.slot for each in body.holders}
        free = (slot for slot in range(spec.max_leaders) if slot not in taken and slot not in request.blocked)
        request.slots = list(itertools.islice(free, 2)) or [
            next(slot for slot in itertools.count() if slot not in taken)
        ]
        mine = StoredHolder(
            request.id,
            token=documents.number_after(body.token),
            slot=request.slots[0],
            node=request.node,
            max_leaders=spec.max_leaders,
            lease_time=spec.lease_ms / 1000,
            since=documents.time_in(body),
            stamp=self._stamp(spec, body),
            metadata=spec.metadata.decode(),
            ended=spec.ends_at_once,
        )
        mine = self._rules.with_options(mine, spec, draft.seen.epoch)
        request.tokens[mine.token] = (documents.clock(), draft.seen.epoch)
        if body.former:
            others = tuple(
                each for each in body.former if each.slot != mine.slot and each.max_leaders == mine.max_leaders
            )
            if mine.ended:
                # Calls do not keep their slot numbers, so some slots might never be granted again.
                others = ()
            draft.fences = tuple(each.token for each in body.former if each not in others)
            body.former = others
        body.token = mine.token
        body.epoch = draft.seen.epoch
        body.holders += (mine,)
        self._names.add_event(body, "granted", mine)
        if mine.ended:
            self._names.add_event(body, "released", mine, Outcome.COMPLETED.name.lower())
        waiters.start_next_turn(documents, draft)
        # Notify the next waiter, which needs to see the new lease in order to time its expiry.
        waiters.wake_first(draft)
        return mine

    def _refusal(self, request: Acquisition, draft: Draft[NameBody]) -> Refusal | None:
        body = draft.body
        first = waiters.is_first(body, request.id)
        if first:
            # This attempt shows that the first waiter is alive, so cancel its deadline.
            body.turn = None
        if body.holders and len(body.holders) >= min(request.spec.max_leaders, *(e.max_leaders for e in body.holders)):
            # Waiters further back in the queue can poll less often, because they only take over if the first waiter has
            # died.
            return Refusal("held", self.next_poll_s(body, POLL_GAP_S * (1 if first else 1 + 2 * len(body.holders))))
        if first or not body.waiters:
            return None
        if body.turn is None:
            waiters.start_next_turn(self._documents, draft)
        if body.turn is not None and (left_s := self._documents.left(body.turn)) > 0:
            return Refusal("queue", left_s, body.turn.id)
        # The first waiter did not claim the free slot in time, so it is presumed dead. Waiters send no heartbeats, so
        # others may be dead too. Clear the queue, and let the live ones rejoin.
        body.waiters = ()
        body.turn = None
        draft.wake = WAKE_ALL
        return None
