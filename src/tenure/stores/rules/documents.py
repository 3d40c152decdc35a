"""How documents are read and changed, and when a period that one of them records is over."""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from tenure.core.errors import Unavailable
from tenure.core.limits import CLOCK_DRIFT
from tenure.stores.rules.bodies import B, Body, NameBody, PriorityBody, Stamp, copy, decode, encode
from tenure.stores.rules.contention import BUSY_STREAK, GAP_S, PAUSE_MAX_S, PRIORITY, TICK_S, Race
from tenure.stores.rules.evidence import WriteLog
from tenure.stores.rules.record_cache import RecordCache
from tenure.stores.rules.requests import Passenger, Rule, Scan, Sleep, Together, Turn
from tenure.stores.store import DOCUMENT_MAX_BYTES, Document, Read, Seen, Swap

ROOT: Final = "root"
# The ``wake`` of a write that concerns all waiters and holders.
EVERYBODY: Final = "*"
NUMBERS_PER_S: Final = 1 << 21
# By how much both wall clocks must be past the end of a period.
SLACK_S: Final = 1.0
# A reading of the store's clock that is older than this is taken again.
READING_S: Final = 60.0
CACHED_MAX: Final = 512
STAMPS_MAX: Final = 50_000
UNANSWERED_KEPT: Final = 16
# So many edits share a swap. More would keep the I/O thread from its timers for too long.
COMBINED_MAX: Final = 128
# Combined edits must not grow a document beyond this size, because each of them has only checked the room for itself.
COMBINED_MAX_BYTES: Final = 160 * 1024
_RENEWALS_ADD_BYTES: Final = 1024

T = TypeVar("T")


class Clocks(Protocol):
    """The monotonic clock, the wall clock and the random numbers of one process."""

    @property
    def clock(self) -> Callable[[], float]: ...
    def wall(self) -> float: ...
    def new_id(self) -> str: ...


class Blocked(Exception):
    """The store refused a swap because a former holder's fenced transaction is still open."""


def refused(detail: str, hint: str) -> Unavailable:
    """The error for a call that the rules refuse. The store has answered, so it is not an outage."""
    error = Unavailable(detail, hint)
    error.answered = True
    return error


def _remember(cache: OrderedDict[str, T], key: str, value: T) -> None:
    cache[key] = value
    cache.move_to_end(key)
    if len(cache) > CACHED_MAX:
        cache.popitem(last=False)


@dataclass(slots=True)
class Draft(Generic[B]):
    """A document while a rule edits it. It is written if ``body`` has changed, or with ``force``.

    See ``Document`` for ``wake``, ``durable`` and ``fences``.
    """

    body: B
    seen: Seen
    wake: str = ""
    force: bool = False
    durable: bool = True
    fences: tuple[int, ...] = ()


@dataclass(slots=True)
class Changed(Generic[B, T]):
    """What an edit returned, the body afterwards (read only), the store's epoch, and a time before the swap was sent."""

    value: T
    body: B
    epoch: str
    began: float


class _Edit(Passenger):
    """One caller's edit, from when it begins to wait until it has its result or its error.

    Attributes:
        carrier: the edit whose task sends this one.
    """

    carrier: _Edit | None = None
    error: Exception | None = None
    result: Changed[Any, Any]

    def __init__(self, apply: Callable[[Draft[Any]], object], pause_max_s: float) -> None:
        self.apply = apply
        self.pause_max_s = pause_max_s

    def finish(self, result: Changed[Any, Any], error: Exception | None) -> None:
        self.result, self.error, self.done, self.carrier = result, error, True, None
        if self.on_done is not None:
            self.on_done()


class _Outcome(NamedTuple):
    """What an edit did to one version of a document. It counts only if that version turns out to be the current one."""

    value: object
    error: Exception | None
    writes: bool
    fenced: bool


def _apply(edits: list[_Edit], body: B, seen: Seen) -> tuple[Draft[B], list[_Outcome]]:
    """Run the edits one after the other. The combined draft has ``force`` if it must be written."""
    combined, outcomes = Draft(body, seen, durable=False), []
    for edit in edits:
        draft = Draft(copy(combined.body), seen)
        try:
            value = edit.apply(draft)
        except Exception as error:
            outcomes.append(_Outcome(None, error, False, False))
            continue
        if writes := draft.force or draft.body != combined.body:
            combined.body, combined.force = draft.body, True
            combined.durable |= draft.durable
            combined.fences += draft.fences
            if draft.wake and combined.wake != EVERYBODY:
                combined.wake = draft.wake
        outcomes.append(_Outcome(value, None, writes, bool(draft.fences)))
    return combined, outcomes


class Documents:
    """What one process knows about the documents and the store's clock.

    Args:
        clock_step, reuses_versions: see ``Store``.
        trust_clocks: whether two wall clocks that agree may end a period.

    Attributes:
        epoch: of the last answer, or None before the first one.
        on_epoch: called when an answer shows a different epoch than the one before it.
        epoch_changes: how often that has happened.
        write_log: this process's last durable writes.
        records: the records that this process has seen recently.
    """

    def __init__(self, clocks: Clocks, clock_step: float, trust_clocks: bool, reuses_versions: bool = False) -> None:
        self.clock = clocks.clock
        self.wall = clocks.wall
        self.new_id = clocks.new_id
        self._clock_step = clock_step
        self._trust_clocks = trust_clocks
        self.epoch: str | None = None
        self.on_epoch: Callable[[], object] = lambda: None
        self.epoch_changes = 0
        self.write_log = WriteLog()
        self.records = RecordCache(enabled=not reuses_versions)
        self._cache: OrderedDict[str, tuple[Seen, Body]] = OrderedDict()
        self._waiting: dict[str, dict[_Edit, None]] = {}
        # By key, the versions that swaps without an answer were meant to replace.
        self._unanswered: OrderedDict[str, deque[object]] = OrderedDict()
        self._over_at: OrderedDict[str, float] = OrderedDict()
        # By key: the last tick in which this process checked for a request for priority, and until when it pauses.
        self._checked: OrderedDict[str, tuple[float, float]] = OrderedDict()
        # The store's clock lies between ``clock() + _least`` and ``clock() + _most``.
        self._least = self._most = 0.0
        self._read_at = float("-inf")
        self._likely: float | None = None

    # Time.

    def store_time(self) -> float:
        """The store's clock, rounded down."""
        return self.clock() + self._least

    def likely_store_time(self) -> float | None:
        """The best estimate of the store's clock, which a late answer does not set back. None before the first reading."""
        return None if self._likely is None else self.clock() + self._likely

    def reading_age(self) -> float:
        """Seconds since the store's clock was last read. It is infinite before the first reading."""
        return self.clock() - self._read_at

    def time_in(self, body: Body) -> float:
        """The store's clock, but not before the document's last write."""
        return max(body.at, round(self.store_time(), 6))

    def number_after(self, last: int) -> int:
        """A token or a version. It is at least the store's clock, so it also exceeds numbers that were lost or swept."""
        return max(last + 1, int(self.store_time() * NUMBERS_PER_S))

    def stamp(self, seconds: float) -> Stamp:
        """A period that starts now."""
        now = self.clock()
        by_store = now + self._most + (now - self._read_at) * CLOCK_DRIFT + seconds
        return Stamp(
            self.new_id(), round(seconds, 4), math.ceil(by_store * 1000 + 0.01) / 1000, round(self.wall() + seconds, 3)
        )

    def left(self, stamp: Stamp) -> float:
        """Seconds until a stamp that the store has shown is certainly over.

        It is over once this process has known it for its whole duration, or once both wall clocks say so. One wrong clock only delays that.
        """
        now = self.clock()
        if stamp.id in self._over_at:
            self._over_at.move_to_end(stamp.id)
        else:
            by_store = stamp.store - self.store_time() + (now - self._read_at) * CLOCK_DRIFT
            self._over_at[stamp.id] = now + min(stamp.seconds, self.by_clocks(by_store, stamp.wall - self.wall()))
            if len(self._over_at) > STAMPS_MAX:
                self._over_at.popitem(last=False)
        return self._over_at[stamp.id] - now

    def by_clocks(self, by_store: float, by_wall: float) -> float:
        return max(by_store, by_wall) + SLACK_S if self._trust_clocks else float("inf")

    def approximate_time(self) -> float:
        """A time that all processes roughly agree on. Use it to schedule requests, and never for safety."""
        return self.wall() if self._clock_step else self.store_time()

    def approximate_age(self, by_store: float, by_wall: float) -> float:
        """Seconds since a moment that a document records by both clocks. See ``approximate_time``."""
        return self.approximate_time() - (by_wall if self._clock_step else by_store)

    # Requests.

    def _sending(self) -> float:
        now = self.clock()
        self.write_log.sending(now)
        return now

    def _note(self, seen: Seen, sent: float) -> None:
        if seen.now is not None and sent >= self._read_at:
            # A reading is as old as its request: the process may have been paused since, and a token from it would be too low.
            self._least, self._most = seen.now - self.clock(), seen.now + self._clock_step - sent
            self._read_at = sent
            before = self.wall() - self.clock() if self._likely is None else self._likely
            self._likely = min(max(before, self._least), self._most)
        self.write_log.answered(sent, self.epoch, seen.epoch)
        if seen.epoch != self.epoch:
            self.epoch_changes += 1
            self.epoch = seen.epoch
            self.on_epoch()

    def read(self, key: str) -> Rule[Seen]:
        sent = self._sending()
        seen: Seen = yield Read(key)
        self._note(seen, sent)
        return seen

    def get(self, kind: type[B], key: str) -> Rule[B]:
        return decode(kind, key, (yield from self.read(key)).value)

    def swap(self, request: Swap) -> Rule[tuple[bool, Seen]]:
        sent = self._sending()
        answer: tuple[bool, Seen] = yield request
        self._note(answer[1], sent)
        if answer[0]:
            self.write_log.swapped(request, answer[1], self.clock())
        return answer

    def read_all(self, keys: Sequence[str]) -> Rule[list[Seen]]:
        sent = self._sending()
        answers: list[Seen] = yield Together(tuple(map(Read, keys)))
        self._note(answers[-1], sent)
        return answers

    def swap_all(self, requests: Sequence[Swap]) -> Rule[list[tuple[bool, Seen]]]:
        sent = self._sending()
        answers: list[tuple[bool, Seen]] = yield Together(tuple(requests))
        for request, (swapped, seen) in zip(requests, answers, strict=True):
            self._note(seen, sent)
            if swapped:
                self.write_log.swapped(request, seen, self.clock())
        return answers

    def write(self, key: str, draft: Draft[B], grow_to: int = DOCUMENT_MAX_BYTES) -> Swap:
        """Return the swap that replaces the document which the draft was made from."""
        body = draft.body
        body.streak = min(body.streak + 1, BUSY_STREAK) if self._just_written(body) else 0
        body.at, body.wall = self.time_in(body), round(self.wall(), 3)
        write_id = self.new_id()
        value = encode(body, write_id)
        if len(value) > min(DOCUMENT_MAX_BYTES, max(grow_to, len(draft.seen.value or b"") + _RENEWALS_ADD_BYTES)):
            raise refused(
                f"the document {key!r} would exceed {DOCUMENT_MAX_BYTES} bytes", "use less metadata, or several names"
            )
        token, holder = 0, ""
        if isinstance(body, NameBody):
            token, holder = body.token, next((each.node for each in body.holders if not each.ended), "")
        return Swap(
            key, draft.seen.version, Document(write_id, value, token, draft.wake, holder, draft.durable, draft.fences)
        )

    def scan(self, prefix: str, cursor: object | None) -> Rule[tuple[dict[str, Seen], object | None]]:
        if self.reading_age() > READING_S:
            yield from self.read(ROOT)
        sent = self.clock()
        page: tuple[dict[str, Seen], object | None] = yield Scan(prefix, cursor)
        if (first := next(iter(page[0].values()), None)) is not None and first.epoch:
            self._note(first, sent)
        return page

    def change(
        self, kind: type[B], key: str, edit: Callable[[Draft[B]], T], pause_max_s: float = PAUSE_MAX_S
    ) -> Rule[Changed[B, T]]:
        """Read, edit and swap until the swap succeeds. A cached document may lead to a swap, but never to an answer.

        The edits that wait for one document are combined into one swap, so their number does not add round trips. An edit may run
        several times, also after a swap that contained it has landed without an answer.

        Raises Blocked, or what ``edit`` raises. See ``Race`` for ``pause_max_s``.
        """
        mine = _Edit(edit, pause_max_s)
        waiting = self._waiting.setdefault(key, {})
        waiting[mine] = None
        try:
            yield Turn(key, mine)
        finally:
            mine.carrier = None
            del waiting[mine]
            if not waiting:
                del self._waiting[key]
        if not mine.done:
            mine.carrier = mine
            yield from self._carry(kind, key, [mine, *self._board(key, mine, COMBINED_MAX - 1)])
        if mine.error is not None:
            raise mine.error
        return mine.result

    def _board(self, key: str, carrier: _Edit, room: int) -> list[_Edit]:
        """Take over the waiting edits, including those of an earlier carrier, which has failed or hangs."""
        waiting = (each for each in self._waiting.get(key, ()) if not each.done and each.carrier is not carrier)
        edits = list(itertools.islice(waiting, room))
        for each in edits:
            each.carrier = carrier
        return edits

    def _carry(self, kind: type[B], key: str, edits: list[_Edit]) -> Rule[None]:
        """Finish the first edit, and the others for as long as they belong to it."""
        mine = edits[0]
        seen, cached = self._cache.pop(key, None) or (Seen(None, None, None, self.epoch or ""), None)
        before = cached if isinstance(cached, kind) else None
        race, fresh = Race(min([each.pause_max_s for each in edits])), False
        while edits := [each for each in edits if each.carrier is mine and not each.done]:
            if self.reading_age() > READING_S:
                seen, before, fresh = (yield from self.read(key)), None, True
                continue
            began = self.clock()
            before = before or decode(kind, key, seen.value)
            draft, outcomes = _apply(edits, before, seen)
            if not draft.force and seen.version in self._unanswered.get(key, ()):
                # A swap of this version may still land, and contradict these outcomes. A new version prevents that.
                draft = Draft(copy(before), seen, force=True)
            if draft.force:
                if (yield from self.give_way(key, before, race)):
                    fresh = False
                    continue
                try:
                    swap = self.write(key, draft, COMBINED_MAX_BYTES if len(edits) > 1 else DOCUMENT_MAX_BYTES)
                except Unavailable:
                    if len(edits) == 1:
                        raise
                    del edits[len(edits) // 2 :]
                    continue
                writers = [each for each, outcome in zip(edits, outcomes, strict=True) if outcome.writes]
                done, seen = yield from self._send(swap, race, writers)
            elif not (done := fresh):
                seen = yield from self.read(key)
            for each, outcome in zip(edits, outcomes, strict=True):
                if each.carrier is mine and (done or (seen.blocked and outcome.fenced)):
                    each.finish(
                        Changed(outcome.value, draft.body, seen.epoch, began), outcome.error if done else Blocked()
                    )
            if done:
                entry: tuple[Seen, Body] = (seen, draft.body)
                _remember(self._cache, key, entry)
            late = []
            if draft.force and not done and not mine.done:
                # A task that was overtaken waits for its turn again, instead of racing against its own process.
                yield Turn(key)
                # A renewal must not have to wait until this race is over. But the answer is older than the edits that join now.
                late = self._board(key, mine, COMBINED_MAX - len(edits))
            edits += late
            race.pause_max_s = min([race.pause_max_s, *(each.pause_max_s for each in late)])
            seen, before, fresh = seen._replace(blocked=False) if seen.blocked else seen, None, not late

    def _send(self, swap: Swap, race: Race, writers: list[_Edit]) -> Rule[tuple[bool, Seen]]:
        """If no answer comes, the rule is dropped, and the swap stays on record as unanswered."""
        versions = self._unanswered.get(swap.key) or deque(maxlen=UNANSWERED_KEPT)
        _remember(self._unanswered, swap.key, versions)
        versions.append(swap.version)
        for each in writers:
            each.unanswered += 1
        answer = yield from self.compete(swap, race)
        for each in writers:
            each.unanswered -= 1
        if swap.version in versions:
            versions.remove(swap.version)
        if not versions and self._unanswered.get(swap.key) is versions:
            del self._unanswered[swap.key]
        return answer

    # Contention: see ``contention.py``.

    def _just_written(self, body: Body) -> bool:
        return self.approximate_age(body.at, body.wall) < GAP_S

    def give_way(self, key: str, body: Body, race: Race) -> Rule[bool]:
        """Before a swap of a busy document, pause if another caller has asked for priority. Returns whether time has passed."""
        if body.streak < BUSY_STREAK or race.pause_max_s <= 0 or not self._just_written(body):
            return False
        now, tick = self.clock(), self.approximate_time() // TICK_S * TICK_S
        checked, pause_until = self._checked.get(key, (None, 0.0))
        if race.starving(now):
            return False
        if now < pause_until:
            pause_s, race.pause_max_s = min(pause_until - now, race.pause_max_s), 0.0
            yield Sleep(pause_s, keeps_turn=True)
            race.losses = 0
        elif checked != tick and not race.checked:
            race.checked = True
            yield from self._check_priority(key, tick)
        else:
            return False
        return True

    def compete(self, swap: Swap, race: Race) -> Rule[tuple[bool, Seen]]:
        """Send a swap. If the caller keeps losing, a request for priority travels with it."""
        sent = self.clock()
        if sent < race.asked_until or not race.starving(sent):
            answer = yield from self.swap(swap)
        else:
            key, lasts_s = PRIORITY + swap.key, TICK_S + race.needs_s
            body = PriorityBody(until=round(self.approximate_time() + lasts_s, 3), pause=round(race.needs_s, 4))
            request = self.write(key, Draft(body, race.request, durable=False))
            answer, (asked, race.request) = yield from self.swap_all([swap, request])
            if not asked:
                # Another caller may have asked for about as much.
                other = decode(PriorityBody, key, race.request.value)
                lasts_s = other.until - self.approximate_time()
                asked = 0 < lasts_s <= TICK_S + PAUSE_MAX_S and other.pause >= race.needs_s / 2
            race.asked_until = sent + lasts_s if asked else 0.0
        if not answer[0]:
            race.lost(sent, self.clock())
        return answer

    def _check_priority(self, key: str, tick: float) -> Rule[None]:
        body = yield from self.get(PriorityBody, PRIORITY + key)
        # A request that lasts longer than any can was written by a wrong clock.
        active = 0 < body.until - tick <= 2 * TICK_S + PAUSE_MAX_S
        pause_s = tick + body.pause - self.approximate_time() if active else 0.0
        _remember(self._checked, key, (tick, self.clock() + min(pause_s, PAUSE_MAX_S)))
