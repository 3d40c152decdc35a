"""Grants, renewals, releases and revocations. Each is one swap of the name's document."""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from tenure.core.arguments import AcquireSpec
from tenure.core.errors import LossReason
from tenure.core.lease_state import local_deadline
from tenure.core.values import Outcome
from tenure.stores.rules.documents import Changed, Documents, Draft, Json, Rule
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.names import EVERYBODY, NAMES, Names, check_room, happened, holder, remove, was_revoked
from tenure.stores.store import Seen

RECORDS: Final = "r/"
LINE_MAX: Final = 100
REVOCATIONS_KEPT: Final = 8
# A grant that is confirmed later is given back. Its swap may have created a document that was used and swept meanwhile.
CONFIRM_S: Final = 60.0
_COUNTERS: Final = {Outcome.COMPLETED: "completed", Outcome.FAILED: "failed", Outcome.LOST: "failed"}


class Refusal(NamedTuple):
    """Why an attempt brought no lease, and after how many seconds that may change by itself.

    ``"line"``: there is room, but the first waiter has until the stamp ``turn`` to take it. ``"again"``: the attempt decided nothing.
    """

    why: Literal["held", "line", "grace", "again"]
    seconds: float = 0.0
    turn: str = ""


@dataclass(slots=True)
class Claim:
    """One acquisition of one name, through all its attempts.

    Attributes:
        veto: may refuse a grant for which there is room.
        tokens: when, and in which epoch, each token was chosen that an attempt may have written.
        queued: an attempt may have joined the line.
    """

    name: str
    id: str
    spec: AcquireSpec
    veto: Callable[[Draft], Refusal | None] | None = None
    tokens: dict[int, tuple[float, str]] = field(default_factory=dict)
    queued: bool = False


@dataclass(slots=True)
class Hold:
    """What a holder knows of its lease. Times are by its monotonic clock.

    Attributes:
        entry: as last written.
        granted_at: after the grant.
        end: the latest end that was ever requested. No stamp ends earlier, because any of them may be the one that counts.
        deadline: until when the holder may work.
        epoch: of the last confirmed write.
        writes: by record, the writes whose outcome is not known.
        written: by record, what was written since the lease's document last changed, and when the record was noted there.
        previous: the event that ended the slot's last lease.
        released: a release has begun, so no renewal and no write follows.
    """

    name: str
    entry: Json
    granted_at: float
    end: float
    deadline: float
    epoch: str
    writes: Counter[str] = field(default_factory=Counter)
    written: dict[str, tuple[Seen, float]] = field(default_factory=dict)
    previous: Json | None = None
    released: bool = False


def _rivals(body: Json, mine: Json) -> list[Json]:
    return [
        each for each in body.get("holders", ()) if each["slot"] == mine["slot"] or 1 in (each["most"], mine["most"])
    ]


class LeaseRules:
    """The rules of one process.

    Attributes:
        turn_s: how long the first waiter has to answer.
    """

    def __init__(self, documents: Documents, grace: Grace) -> None:
        self.documents = documents
        self.grace = grace
        self.names = Names(documents)
        self.turn_s = 2.0

    def deadline(self, done: Changed[Any], end: float) -> float:
        """The holder counts from before it sent the swap, so a slow answer cannot prolong the lease."""
        return local_deadline(done.began, int(min(end - done.began, self.grace.trust_s(done.epoch)) * 1000))

    # Grants.

    def attempt(self, claim: Claim, queue: bool) -> Rule[Hold | Refusal]:
        """Try once. After a refusal, the claim stands in line if ``queue`` is set, and otherwise does not."""
        if grace_s := (yield from self.grace.left()):
            return Refusal("grace", grace_s)
        epoch, key = self.grace.cleared, NAMES + claim.name
        done = yield from self.documents.change(key, functools.partial(self._grant, claim, queue, epoch))
        if isinstance(entry := done.value, Refusal):
            if entry.why != "again":
                claim.tokens.clear()
                claim.queued = queue
            return entry if done.epoch == epoch else Refusal("again")
        if not self._stands(claim, entry, done.epoch):
            yield from self.withdraw(claim)
            return Refusal("again")
        end = done.began + claim.spec.lease_ms / 1000
        hold = Hold(claim.name, entry, self.documents.clock(), end, self.deadline(done, end), done.epoch)
        earlier = [
            event
            for event in done.body["events"]
            if event["slot"] == entry["slot"] and event["token"] != entry["token"]
        ]
        hold.previous = earlier[-1] if earlier else None
        yield from self.settle(key, done.body)
        return hold if self.documents.clock() < hold.deadline else Refusal("again")

    def _stands(self, claim: Claim, entry: Json, epoch: str) -> bool:
        """Whether a grant was written in time, and in the epoch for which its caller had sat out the grace period."""
        chosen_at, cleared = claim.tokens.get(entry["token"], (0.0, None))
        return cleared == epoch and self.documents.clock() - chosen_at < CONFIRM_S

    def _grant(self, claim: Claim, queue: bool, epoch: str | None, draft: Draft) -> Json | Refusal:
        documents, body, spec = self.documents, draft.body, claim.spec
        if draft.seen.epoch != epoch:
            return Refusal("again")
        self.names.tidy(body, spare=claim.id)
        if mine := holder(body, claim.id):
            # The answer to an earlier attempt was lost.
            if self._stands(claim, mine, draft.seen.epoch) and "revoked" not in mine:
                mine.update(documents.stamp(spec.lease_ms / 1000))
                return mine
            self.names.drop(body, mine)
            self.names.tell(body, "released", mine, "abandoned")
        node = spec.node_id.decode("utf-8", "replace")
        refusal = self._refusal(claim, draft) or (claim.veto and claim.veto(draft))
        if refusal and queue:
            line = body.setdefault("line", [])
            if len(line) < LINE_MAX and all(each["id"] != claim.id for each in line):
                claim.queued = True
                line.append({"id": claim.id, "node": node})
            return refusal
        first = self._leave_line(claim.id, draft)
        if refusal:
            if first:
                self.call_next(draft)
            return refusal
        check_room(draft, claim.name)
        holders = body.setdefault("holders", [])
        taken = {each["slot"] for each in holders}
        token = body["token"] = documents.number_after(body.get("token", 0))
        claim.tokens[token] = (documents.clock(), draft.seen.epoch)
        if epoch:
            body["epoch"] = epoch
        mine = {
            "id": claim.id,
            "token": token,
            "slot": next(slot for slot in itertools.count() if slot not in taken),
            "node": node,
        }
        mine.update(most=spec.max_leaders, meta=spec.metadata.decode(), lease=spec.lease_ms / 1000)
        mine.update(documents.stamp(spec.lease_ms / 1000))
        holders.append(mine)
        self.names.tell(body, "granted", mine)
        mine["since"] = body["events"][-1]["at"]
        self.names.count(body, mine, "started")
        if "candidates" in body:
            body["elected"] = token
        body.pop("claimed", None)
        self.call_next(draft)
        return mine

    def _refusal(self, claim: Claim, draft: Draft) -> Refusal | None:
        body, left = draft.body, self.documents.left
        holders, line = body.get("holders", ()), body.get("line")
        first = bool(line) and body["line"][0]["id"] == claim.id
        if first:
            # This shows that the first waiter lives.
            body.pop("turn", None)
        if len(holders) >= min([claim.spec.max_leaders, *(each["most"] for each in holders)]):
            return Refusal("held", min(map(left, holders)))
        if first or not line:
            return None
        if "turn" not in body:
            body["turn"], draft.wake = self.documents.stamp(self.turn_s), line[0]["id"]
        if (left_s := left(body["turn"])) > 0:
            return Refusal("line", left_s, body["turn"]["beat"])
        # Waiters send no heartbeats, so more of them may be dead. The living join again.
        del body["line"], body["turn"]
        draft.wake = EVERYBODY
        return None

    def _leave_line(self, acquisition: str, draft: Draft) -> bool:
        """Returns whether it was the first."""
        for place, waiter in enumerate(draft.body.get("line", ())):
            if waiter["id"] == acquisition:
                remove(draft.body, "line", waiter)
                if place == 0:
                    draft.body.pop("turn", None)
                return place == 0
        return False

    def call_next(self, draft: Draft) -> None:
        """Wake the first waiter if a slot may be free. Candidates do not stand in line, so they are all woken."""
        body = draft.body
        holders = body.get("holders", ())
        if holders and len(holders) >= min(each["most"] for each in holders):
            return
        if "line" in body:
            body.setdefault("turn", self.documents.stamp(self.turn_s))
            draft.wake = draft.wake or body["line"][0]["id"]
        if "candidates" in body:
            draft.wake = EVERYBODY

    def settle(self, key: str, body: Json) -> Rule[None]:
        """Rewrite the records that former holders were about to write. A late write has then landed, or fails on the version."""
        unsettled = body.get("unsettled")
        if not unsettled:
            return

        def touch(draft: Draft) -> None:
            # The late write may expect an absent record, so this document is never swept.
            draft.body["keep"] = draft.force = True

        def settled(draft: Draft) -> None:
            for each in unsettled:
                if each in draft.body.get("unsettled", ()):
                    remove(draft.body, "unsettled", each)

        for record in sorted({record for record, _ in unsettled}):
            yield from self.documents.change(RECORDS + record, touch)
        yield from self.documents.change(key, settled)

    def tidied(self, key: str) -> Rule[Json]:
        """Drop from a name's document what is over, and return the rest."""
        return (yield from self.documents.change(key, lambda draft: self.names.tidy(draft.body))).body

    def withdraw(self, claim: Claim) -> Rule[None]:
        """Take back whatever the attempts of a claim have written."""

        def edit(draft: Draft) -> None:
            # A swap without an answer may still be on its way. It fails on the new version.
            draft.force = True
            self._leave_line(claim.id, draft)
            if mine := holder(draft.body, claim.id):
                self.names.drop(draft.body, mine)
                self.names.tell(draft.body, "released", mine, "abandoned")
            self.call_next(draft)

        yield from self.documents.change(NAMES + claim.name, edit)
        claim.tokens.clear()
        claim.queued = False

    # Holders.

    def renew(self, hold: Hold, seconds: float, *, by_hand: bool = False) -> Rule[LossReason | None]:
        """Confirm a lease, and make it last at least ``seconds`` from now. Returns why it is over, if it is."""
        clock = self.documents.clock

        def edit(draft: Draft) -> tuple[Json, float] | LossReason:
            # This swap may drop the notes of writes that have ended.
            now, hold.written = clock(), {}
            if hold.released or now >= hold.deadline:
                return LossReason.EXPIRED
            mine = holder(draft.body, hold.entry["id"]) or self._come_back(hold, draft)
            if mine is None or "revoked" in mine or "ended" in mine:
                return self._why_gone(hold, draft.body)
            self._prevail(draft.body, mine)
            hold.end = max(hold.end, now + seconds)
            mine.update(self.documents.stamp(hold.end - now), writes=sorted(hold.writes))
            if by_hand:
                self.names.tell(draft.body, "extended", mine)
            return mine, hold.end

        done = yield from self.documents.change(NAMES + hold.name, edit)
        if isinstance(done.value, LossReason):
            return done.value
        if clock() >= hold.deadline:
            return LossReason.EXPIRED
        (hold.entry, end), hold.epoch = done.value, done.epoch
        hold.deadline = max(hold.deadline, self.deadline(done, end))
        return None

    def _why_gone(self, hold: Hold, body: Json) -> LossReason:
        mine = holder(body, hold.entry["id"]) or {}
        return (
            LossReason.REVOKED if "revoked" in mine or was_revoked(body, hold.entry["token"]) else LossReason.NOT_HELD
        )

    def _come_back(self, hold: Hold, draft: Draft) -> Json | None:
        """Write a holder back that the store has forgotten, unless the name was granted since: the grace period may be off or skipped."""
        body, mine = draft.body, dict(hold.entry)
        if draft.seen.epoch in (hold.epoch, body.get("epoch")) or was_revoked(body, mine["token"]):
            return None
        if any(other["token"] > mine["token"] and "used" in other for other in _rivals(body, mine)):
            # The store has forgotten a revocation, too. A newer grant that is not used was made in the grace period, and is given back.
            return None
        body.setdefault("holders", []).append(mine)
        body["token"] = max(body.get("token", 0), mine["token"])
        return mine

    def _prevail(self, body: Json, mine: Json) -> None:
        """Drop older rivals. They had ended before this lease was granted, and only a store that went back can list them."""
        mine["used"] = True
        for other in _rivals(body, mine):
            if other["token"] < mine["token"]:
                self.names.drop(body, other)

    def verify(self, hold: Hold, body: Json, epoch: str) -> Rule[LossReason | None]:
        """Return why a lease is over, given its document as it was just read."""
        mine = holder(body, hold.entry["id"])
        if epoch == hold.epoch and mine is not None and "revoked" not in mine and "ended" not in mine:
            return None
        # A renewal may have written the holder back since the document was read.
        return (yield from self.renew(hold, 0.0))

    def release(self, hold: Hold, outcome: Outcome, min_s: float) -> Rule[bool]:
        """Free the slot, or keep it until ``min_s`` after the grant. Returns whether the lease had lasted until now."""
        hold.released = True

        def edit(draft: Draft) -> bool:
            body = draft.body
            mine = holder(body, hold.entry["id"])
            if (mine and "ended" in mine) or (not mine and happened(body, "released", hold.entry["token"])):
                return True
            if mine is None and self.documents.clock() < hold.deadline:
                mine = self._come_back(hold, draft)
            if mine is None:
                return False
            self._prevail(body, mine)
            mine["writes"] = sorted(hold.writes)
            keep_s = hold.granted_at + min_s - self.documents.clock()
            if keep_s > 0 and outcome is not Outcome.NOT_STARTED and "revoked" not in mine:
                mine.update(self.documents.stamp(keep_s), ended=True)
                self.names.abandon_writes(body, mine)
                # The first waiter learns when the slot is free.
                draft.wake = body["line"][0]["id"] if "line" in body else ""
            else:
                self.names.drop(body, mine)
            self.names.tell(body, "released", mine, outcome.name.lower())
            if outcome in _COUNTERS:
                self.names.count(body, mine, _COUNTERS[outcome])
            self.call_next(draft)
            return True

        return (yield from self.documents.change(NAMES + hold.name, edit)).value

    def revoke(self, name: str, slot: int | None, token: int | None, force: bool, revocation: str) -> Rule[int]:
        """End leases as an operator. The document keeps the id ``revocation``, so that a repetition spares their successors."""

        def edit(draft: Draft) -> int:
            body = draft.body
            if revocation in body.get("revocations", ()):
                return len(body["revocations"][revocation])
            self.names.tidy(body)
            live = [each for each in body.get("holders", ()) if slot in (None, each["slot"]) and "ended" not in each]
            found = [each for each in live if token in (None, each["token"]) and (force or "revoked" not in each)]
            for entry in found:
                entry["revoked"] = True
                self.names.tell(body, "revoked", entry, "forced" if force else "marked")
                self.names.abandon_writes(body, entry)
                if force:
                    self.names.drop(body, entry)
            if found:
                tokens = [entry["token"] for entry in found]
                body["revocations"] = dict(
                    [*body.get("revocations", {}).items(), (revocation, tokens)][-REVOCATIONS_KEPT:]
                )
                draft.wake = EVERYBODY
            return len(found)

        done = yield from self.documents.change(NAMES + name, edit)
        # A holder that repeats a write does not look at its lease first.
        yield from self.settle(NAMES + name, done.body)
        return done.value
