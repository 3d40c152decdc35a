"""Reads and updates documents with compare-and-swap, and determines when a stored interval has expired."""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from tenure.core.index import NUMBER_MAX, Position, Want
from tenure.core.limits import CLOCK_DRIFT
from tenure.runtime.errors import Unavailable
from tenure.stores.rules.bodies import B, Body, NameBody, PriorityBody, RecordBody, copy, decode, encode
from tenure.stores.rules.contention import BUSY_STREAK, GAP_S, PAUSE_MAX_S, PRIORITY, TICK_S, Race
from tenure.stores.rules.evidence import WriteLog
from tenure.stores.rules.holders import Stamp, StoredHolder
from tenure.stores.rules.record_cache import RecordCache
from tenure.stores.rules.requests import ListIndex, LockKey, QueuedEdit, Rule, Scan, Sleep, Take, Together
from tenure.stores.store import DOCUMENT_MAX_BYTES, ClockSource, Document, Listed, Read, Reserved, Seen, Swap

ROOT: Final = "root"
# The queue in which a store with an index keeps deleted records, so that the sweep need not read all others.
TOMBSTONES: Final = ".deleted/"
# The notification payload that wakes all waiters and holders of a name.
WAKE_ALL: Final = "*"
NUMBERS_PER_S: Final = 1 << 21
# A safety margin: the store's clock and the local clock must both be this many seconds past the end of an interval
# before it counts as expired.
SLACK_S: Final = 1.0
# The additional margin for a renewed lease if both clocks may belong to the same machine, and so be wrong together.
GATEWAY_SKEW_S: Final = 300.0
# The store's clock is read again if the last reading is older than this.
CLOCK_READING_MAX_AGE_S: Final = 60.0
CACHED_MAX: Final = 512
STAMPS_MAX: Final = 50_000
UNANSWERED_KEPT: Final = 16
# The maximum number of edits that are combined into one write. More would delay the timers on the I/O thread.
COMBINED_MAX: Final = 128
# The size limit for a write that combines several edits. It is needed because each edit checks the available space
# without accounting for the others.
COMBINED_MAX_BYTES: Final = 160 * 1024
_RENEWALS_ADD_BYTES: Final = 1024

T = TypeVar("T")


class Clocks(Protocol):
    """A process's monotonic clock, wall clock and source of random ids."""

    @property
    def clock(self) -> Callable[[], float]: ...
    def wall(self) -> float: ...
    def new_id(self) -> str: ...


class Blocked(Exception):
    """The store rejected a conditional write because a former holder's fenced transaction is still open."""


def refused(detail: str, hint: str) -> Unavailable:
    """Build an ``Unavailable`` error that does not count as an outage, because the store itself is responding."""
    error = Unavailable(detail, hint)
    error.answered = True
    return error


def _remember(cache: OrderedDict[str, T], key: str, value: T, extra: int = 0) -> None:
    cache[key] = value
    cache.move_to_end(key)
    while len(cache) > CACHED_MAX + extra:
        cache.popitem(last=False)


@dataclass(slots=True)
class Draft(Generic[B]):
    """A document that is being edited. It is written back only if ``body`` has changed or ``force`` is set.

    See ``Document`` for the meaning of ``wake``, ``durable`` and ``fences``, and ``Position`` for ``wakes``.
    """

    body: B
    seen: Seen
    wake: str = ""
    force: bool = False
    durable: bool = True
    fences: tuple[int, ...] = ()
    wakes: str = ""


@dataclass(slots=True)
class Changed(Generic[B, T]):
    """The result of ``Documents.change``.

    Attributes:
        value: the return value of the edit function.
        body: the document after the edit. It must not be modified.
        epoch: the store's epoch.
        began: a monotonic time from before the conditional write was sent.
    """

    value: T
    body: B
    epoch: str
    began: float


class _Edit(QueuedEdit):
    """An edit that is waiting to be applied to a document. It also holds the result or error once it has finished.

    Attributes:
        combiner: if a task has included this edit in a combined swap, that task's own edit.
    """

    combiner: _Edit | None = None
    error: Exception | None = None
    result: Changed[Any, Any]

    def __init__(self, apply: Callable[[Draft[Any]], object], pause_max_s: float) -> None:
        self.apply = apply
        self.pause_max_s = pause_max_s

    def finish(self, result: Changed[Any, Any], error: Exception | None) -> None:
        self.result = result
        self.error = error
        self.done = True
        self.combiner = None
        if self.on_done is not None:
            self.on_done()


class _Outcome(NamedTuple):
    """The effect of an edit on one version of a document. It is discarded if that version turns out to be stale."""

    value: object
    error: Exception | None
    writes: bool
    fenced: bool


def _apply(edits: list[_Edit], body: B, seen: Seen) -> tuple[Draft[B], list[_Outcome]]:
    """Apply the edits in order. The returned draft has ``force`` set if it needs to be written."""
    combined = Draft(body, seen, durable=False)
    outcomes = []
    for edit in edits:
        draft = Draft(copy(combined.body), seen)
        try:
            value = edit.apply(draft)
        except Exception as error:
            outcomes.append(_Outcome(None, error, False, False))
            continue
        if writes := draft.force or draft.body != combined.body:
            combined.body = draft.body
            combined.force = True
            combined.durable |= draft.durable
            combined.fences += draft.fences
            if draft.wake and combined.wake != WAKE_ALL:
                combined.wake = draft.wake
        outcomes.append(_Outcome(value, None, writes, bool(draft.fences)))
    return combined, outcomes


@dataclass(slots=True)
class _Combined:
    """The edits that one task is writing together, and what it knows about their document.

    Attributes:
        own: the task's own edit.
        body: the decoded form of ``seen``, if it is known.
        fresh: whether ``seen`` is recent enough to confirm edits that change nothing.
    """

    key: str
    own: _Edit
    edits: list[_Edit]
    race: Race
    seen: Seen
    body: Body | None
    fresh: bool = False

    def keep_pending(self) -> bool:
        """Drop the edits that have finished or that another task has claimed, and return whether any are left."""
        self.edits = [each for each in self.edits if each.combiner is self.own and not each.done]
        return bool(self.edits)

    def saw(self, seen: Seen) -> None:
        self.seen = seen
        self.body = None
        self.fresh = True

    def finish(self, outcomes: list[_Outcome], body: Body, began: float, *, blocked: bool = False) -> None:
        """Deliver the outcomes. If the write was ``blocked``, fail only the edits that the fence concerns."""
        for each, outcome in zip(self.edits, outcomes, strict=True):
            if each.combiner is self.own and (outcome.fenced or not blocked):
                each.finish(
                    Changed(outcome.value, body, self.seen.epoch, began), Blocked() if blocked else outcome.error
                )


class Documents:
    """One process's access to the documents, with its cache and its estimate of the store's clock.

    Args:
        clock_step, reuses_versions: see ``Store``.
        trust_clocks: whether an interval may be treated as expired when the store's clock and the local clock both say
            so.
        clock_source: a function that returns ``Store.clock_source``, which is only final once the store is open.
        boot_id: identifies the boot from which the monotonic clock counts, or is empty if that is unknown.

    Attributes:
        epoch: the epoch of the last response, or None before the first one.
        on_epoch: a callback that runs when a response has a different epoch than the previous one.
        leases_held: returns the number of this process's leases. The cache grows with it, because renewals come in
            turn, and would otherwise all find their document evicted.
        epoch_changes: the number of times that the epoch has changed.
        write_log: this process's most recent durable writes.
        records: a cache of the records that this process has seen recently.
    """

    def __init__(
        self,
        clocks: Clocks,
        clock_step: float,
        trust_clocks: bool,
        reuses_versions: bool = False,
        *,
        clock_source: Callable[[], ClockSource] = lambda: "database",
        boot_id: str = "",
    ) -> None:
        self.clock = clocks.clock
        self.wall = clocks.wall
        self.new_id = clocks.new_id
        self._clock_step = clock_step
        self._trust_clocks = trust_clocks
        self._clock_source = clock_source
        self._boot_id = boot_id
        self.epoch: str | None = None
        self.on_epoch: Callable[[], object] = lambda: None
        self.leases_held: Callable[[], int] = lambda: 0
        self.epoch_changes = 0
        self.write_log = WriteLog()
        self.records = RecordCache(enabled=not reuses_versions)
        self._cache: OrderedDict[str, tuple[Seen, Body | None]] = OrderedDict()
        self._waiting: dict[str, dict[_Edit, None]] = {}
        # For each key, the expected versions of the conditional writes that have not received a response.
        self._unanswered: OrderedDict[str, deque[object]] = OrderedDict()
        self._expiry_by_stamp: OrderedDict[str, float] = OrderedDict()
        # For each key, when this process last checked whether a slower client has asked other writers to pause, and
        # when that pause ends.
        self._checked: OrderedDict[str, tuple[float, float]] = OrderedDict()
        # The store's clock lies between ``clock() + _offset_min`` and ``clock() + _offset_max``.
        self._offset_min = self._offset_max = 0.0
        self._read_at = float("-inf")
        self._estimated_offset: float | None = None

    # Methods that estimate the store's clock and compute expiry times.

    def store_time(self) -> float:
        """Return a lower bound for the current time on the store's clock."""
        return self.clock() + self._offset_min

    def likely_store_time(self) -> float | None:
        """Return the best estimate of the store's clock, or None if it has not been read yet.

        Unlike ``store_time``, this estimate does not move backward when a response is delayed.
        """
        return None if self._estimated_offset is None else self.clock() + self._estimated_offset

    def reading_age(self) -> float:
        """Return the seconds since the store's clock was last read, or infinity if it has not been read yet."""
        return self.clock() - self._read_at

    def time_in(self, body: Body) -> float:
        """Return the time on the store's clock, but no earlier than the document's last write."""
        return max(body.at, round(self.store_time(), 6))

    def number_after(self, last: int) -> int:
        """Return a fencing token or version that is greater than ``last``.

        The number is derived from the store's clock, so it also exceeds earlier numbers that were lost or deleted.
        """
        return max(last + 1, int(self.store_time() * NUMBERS_PER_S))

    def stamp(self, seconds: float) -> Stamp:
        """Return an interval that starts now."""
        now = self.clock()
        by_store = now + self._offset_max + (now - self._read_at) * CLOCK_DRIFT + seconds
        stamp = Stamp(
            self.new_id(), round(seconds, 4), math.ceil(by_store * 1000 + 0.01) / 1000, round(self.wall() + seconds, 3)
        )
        if self._boot_id and self._clock_source() == "caller":
            return stamp._replace(boot=self._boot_id, uptime=round(now + seconds, 3))
        return stamp

    def lease_left(self, entry: StoredHolder) -> float:
        """Return the seconds until a holder's entry has definitely expired.

        Only a renewed lease gets the margin for a gateway's clock, because it expires only if its holder fails. Any
        other is meant to run out, and callers that do not watch it rely on it being free at that time.
        """
        return self.left(entry.stamp, GATEWAY_SKEW_S if self._needs_margin(entry) else 0.0)

    def is_in_margin(self, entry: StoredHolder) -> bool:
        """Return whether a holder has expired by the clocks, and only the margin keeps others from its lease."""
        by_clocks = self.remaining_by_clocks(entry.stamp.store - self.store_time(), entry.stamp.wall - self.wall())
        return self._needs_margin(entry) and by_clocks <= 0

    def _needs_margin(self, entry: StoredHolder) -> bool:
        return entry.renew_every > 0 and self._clock_source() == "gateway"

    def left(self, stamp: Stamp, skew_s: float = 0.0) -> float:
        """Return the seconds until an interval that was read from the store has definitely expired.

        An interval expires when its full duration has passed since this process first saw it, or when both the store's
        clock and the local wall clock are ``skew_s`` past its end. A single wrong clock can therefore only delay the
        expiry. If the interval began since this machine's boot, the monotonic clock must be past its end too.
        """
        now = self.clock()
        if stamp.id in self._expiry_by_stamp:
            self._expiry_by_stamp.move_to_end(stamp.id)
        else:
            by_store = stamp.store - self.store_time() + (now - self._read_at) * CLOCK_DRIFT
            by_clocks = self.remaining_by_clocks(by_store, stamp.wall - self.wall()) + skew_s
            if stamp.boot and stamp.boot == self._boot_id:
                by_clocks = max(by_clocks, stamp.uptime - now)
            self._expiry_by_stamp[stamp.id] = now + min(stamp.seconds, by_clocks)
            if len(self._expiry_by_stamp) > STAMPS_MAX:
                self._expiry_by_stamp.popitem(last=False)
        return self._expiry_by_stamp[stamp.id] - now

    def time_from_now(self, stamp: Stamp) -> None:
        """Count an interval that this process has written as first seen now, when the store has confirmed it."""
        self._expiry_by_stamp.pop(stamp.id, None)
        self.left(stamp)

    def remaining_by_clocks(self, by_store: float, by_wall: float) -> float:
        return max(by_store, by_wall) + SLACK_S if self._trust_clocks else float("inf")

    def approximate_time(self) -> float:
        """Return a time that all processes roughly agree on. It is suitable for scheduling, but not for safety."""
        return self.wall() if self._clock_step else self.store_time()

    def approximate_age(self, by_store: float, by_wall: float) -> float:
        """Return the approximate age in seconds of a timestamp that was recorded with both clocks."""
        return self.approximate_time() - (by_wall if self._clock_step else by_store)

    # Methods that read and write documents in the store.

    def _sending(self) -> float:
        now = self.clock()
        self.write_log.sending(now)
        return now

    def _observe(self, seen: Seen, sent: float) -> None:
        if seen.now is not None and sent >= self._read_at:
            # Treat the clock reading as being as old as the request. The process may have been paused since it sent the
            # request, and treating a stale reading as fresh would produce fencing tokens that are too low.
            self._offset_min = seen.now - self.clock()
            self._offset_max = seen.now + self._clock_step - sent
            self._read_at = sent
            before = self.wall() - self.clock() if self._estimated_offset is None else self._estimated_offset
            self._estimated_offset = min(max(before, self._offset_min), self._offset_max)
        self.write_log.answered(sent, self.epoch, seen.epoch)
        if seen.epoch != self.epoch:
            self.epoch_changes += 1
            self.epoch = seen.epoch
            self.on_epoch()

    def read(self, key: str) -> Rule[Seen]:
        sent = self._sending()
        seen: Seen = yield Read(key)
        self._observe(seen, sent)
        return seen

    def get(self, kind: type[B], key: str) -> Rule[B]:
        return decode(kind, key, (yield from self.read(key)).value)

    def swap(self, request: Swap) -> Rule[tuple[bool, Seen]]:
        sent = self._sending()
        answer: tuple[bool, Seen] = yield request
        self._observe(answer[1], sent)
        if answer[0]:
            self.write_log.swapped(request, answer[1], self.clock())
        return answer

    def read_all(self, keys: Sequence[str]) -> Rule[list[Seen]]:
        sent = self._sending()
        answers: list[Seen] = yield Together(tuple(map(Read, keys)))
        self._observe(answers[-1], sent)
        return answers

    def read_ahead(self, keys: Sequence[str]) -> Rule[None]:
        """Read documents together into the cache, so that ``change`` starts from their current versions."""
        before = [self._cache.get(key) for key in keys]
        for key, cached, seen in zip(keys, before, (yield from self.read_all(keys)), strict=True):
            is_current = cached is not None and cached[0].version == seen.version
            is_changed_here = self._cache.get(key) is not cached or key in self._unanswered
            if not is_current and not is_changed_here:
                _remember(self._cache, key, (seen, None), self.leases_held())

    def swap_all(self, requests: Sequence[Swap]) -> Rule[list[tuple[bool, Seen]]]:
        sent = self._sending()
        answers: list[tuple[bool, Seen]] = yield Together(tuple(requests))
        for request, (swapped, seen) in zip(requests, answers, strict=True):
            self._observe(seen, sent)
            if swapped:
                self.write_log.swapped(request, seen, self.clock())
        return answers

    def write(self, key: str, draft: Draft[B], grow_to: int = DOCUMENT_MAX_BYTES) -> Swap:
        """Build the conditional write that replaces the draft's original document with the edited one."""
        body = draft.body
        body.streak = min(body.streak + 1, BUSY_STREAK) if self._just_written(body) else 0
        body.at = self.time_in(body)
        body.wall = round(self.wall(), 3)
        write_id = self.new_id()
        value = encode(body, write_id)
        if len(value) > min(DOCUMENT_MAX_BYTES, max(grow_to, len(draft.seen.value or b"") + _RENEWALS_ADD_BYTES)):
            raise refused(
                f"the document {key!r} would exceed the limit of {DOCUMENT_MAX_BYTES} bytes",
                "use less metadata, or split the group over several names",
            )
        token = 0
        holder = ""
        position = None
        if isinstance(body, NameBody):
            token = body.token
            holder = next((each.node for each in body.holders if not each.ended), "")
        elif isinstance(body, RecordBody) and body.position is not None:
            position = Position(*body.position, draft.wakes)
        elif isinstance(body, RecordBody) and body.value is None and not body.keep:
            position = Position(TOMBSTONES, 0)
        new = Document(write_id, value, token, draft.wake, holder, draft.durable, draft.fences, position)
        return Swap(key, draft.seen.version, new)

    def scan(self, prefix: str, cursor: object | None) -> Rule[tuple[dict[str, Seen], object | None]]:
        return self._listing(Scan(prefix, cursor), lambda page: page[0].values())

    def take(self, wants: tuple[Want, ...]) -> Rule[list[Reserved]]:
        return self._listing(
            Take(wants), lambda answers: (seen for each in answers for seen in each.documents.values())
        )

    def indexed(
        self, prefix: str, after: tuple[str, int, str], limit: int, level: int = NUMBER_MAX
    ) -> Rule[list[Listed]]:
        return self._listing(ListIndex(prefix, after, limit, level), lambda page: (each.seen for each in page))

    def _listing(self, request: Scan | Take | ListIndex, documents_in: Callable[[T], Iterable[Seen]]) -> Rule[T]:
        """Send a request that returns several documents, which all belong to the same epoch."""
        if self.reading_age() > CLOCK_READING_MAX_AGE_S:
            yield from self.read(ROOT)
        sent = self.clock()
        answer: T = yield request
        if (first := next(iter(documents_in(answer)), None)) is not None and first.epoch:
            self._observe(first, sent)
        return answer

    def change(
        self, kind: type[B], key: str, edit: Callable[[Draft[B]], T], pause_max_s: float = PAUSE_MAX_S
    ) -> Rule[Changed[B, T]]:
        """Apply ``edit`` to a document and write it back, retrying until the compare-and-swap succeeds.

        A cached document may be used to attempt a write, but a result is only returned once the store has confirmed it.
        Concurrent edits of the same document are combined into one write, so they add no round trips. ``edit`` may be
        called several times, even after a conditional write that included it was applied but its response was lost.

        Raise ``Blocked``, or any exception that ``edit`` raises. See ``Race`` for ``pause_max_s``.
        """
        own_edit = _Edit(edit, pause_max_s)
        waiting = self._waiting.setdefault(key, {})
        waiting[own_edit] = None
        try:
            yield LockKey(key, own_edit)
        finally:
            own_edit.combiner = None
            del waiting[own_edit]
            if not waiting:
                del self._waiting[key]
        if not own_edit.done:
            own_edit.combiner = own_edit
            yield from self._write_combined(kind, key, [own_edit, *self._claim_edits(key, own_edit, COMBINED_MAX - 1)])
        if own_edit.error is not None:
            raise own_edit.error
        return own_edit.result

    def change_cached(self, edits: Mapping[str, Callable[[Draft[Any]], T]]) -> Rule[dict[str, Changed[Any, T]]]:
        """Try each edit once on its cached document, and send all the writes together.

        Return the results of those that were written. The other keys need ``change``, which handles everything else.
        """
        began = self.clock()
        writes: list[tuple[Swap, deque[object], Body, T]] = []
        for key, edit in edits.items():
            # A document that this process is changing is not in the cache.
            seen, before = self._cache.get(key, (None, None))
            if seen is None or before is None or before.streak >= BUSY_STREAK or key in self._waiting:
                continue
            draft = Draft(copy(before), seen)
            value = edit(draft)
            if draft.body != before and self.reading_age() <= CLOCK_READING_MAX_AGE_S:
                swap = self.write(key, draft)
                del self._cache[key]
                writes.append((swap, self._note_unanswered(swap), draft.body, value))
        answers = (yield from self.swap_all([each[0] for each in writes])) if writes else []
        changed = {}
        for (swap, versions, body, value), (swapped, seen) in zip(writes, answers, strict=True):
            self._note_answered(swap, versions)
            if swapped:
                changed[swap.key] = Changed(value, body, seen.epoch, began)
            if swap.key not in self._cache:
                _remember(self._cache, swap.key, (seen, body if swapped else None), self.leases_held())
        return changed

    def _claim_edits(self, key: str, combiner: _Edit, room: int) -> list[_Edit]:
        """Take up to ``room`` queued edits to include in this task's write, even from a failed or stuck task."""
        waiting = (each for each in self._waiting.get(key, ()) if not each.done and each.combiner is not combiner)
        edits = list(itertools.islice(waiting, room))
        for each in edits:
            each.combiner = combiner
        return edits

    def _write_combined(self, kind: type[B], key: str, edits: list[_Edit]) -> Rule[None]:
        """Write the edits in a combined swap, retrying until each is finished or has been claimed by another task."""
        seen, cached = self._cache.pop(key, (Seen(None, None, None, self.epoch or ""), None))
        combined = _Combined(key, edits[0], edits, Race(min([each.pause_max_s for each in edits])), seen, cached)
        while combined.keep_pending():
            if self.reading_age() > CLOCK_READING_MAX_AGE_S:
                combined.saw((yield from self.read(key)))
            else:
                yield from self._try_edits(kind, combined)

    def _try_edits(self, kind: type[B], combined: _Combined) -> Rule[None]:
        """Apply the edits to the last known version of the document, and finish them if the store confirms that."""
        key = combined.key
        began = self.clock()
        before = combined.body if isinstance(combined.body, kind) else decode(kind, key, combined.seen.value)
        combined.body = before
        draft, outcomes = _apply(combined.edits, before, combined.seen)
        if not draft.force and combined.seen.version in self._unanswered.get(key, ()):
            # An earlier write that expects this version may still be applied, which would invalidate these results.
            # Writing a new version makes that conditional write fail.
            draft = Draft(copy(before), combined.seen, force=True)
        if not draft.force:
            confirmed = combined.fresh
            if not confirmed:
                combined.saw((yield from self.read(key)))
        elif (yield from self.pause_for_priority(key, before, combined.race)):
            confirmed = combined.fresh = False
        else:
            confirmed = yield from self._try_swap(combined, draft, outcomes, began)
        if confirmed:
            combined.finish(outcomes, draft.body, began)
            entry: tuple[Seen, Body | None] = (combined.seen, draft.body)
            _remember(self._cache, key, entry, self.leases_held())

    def _try_swap(self, combined: _Combined, draft: Draft[B], outcomes: list[_Outcome], began: float) -> Rule[bool]:
        """Write the draft and return True, or prepare ``combined`` for the next attempt."""
        edits = combined.edits
        try:
            swap = self.write(combined.key, draft, COMBINED_MAX_BYTES if len(edits) > 1 else DOCUMENT_MAX_BYTES)
        except Unavailable:
            if len(edits) == 1:
                raise
            del edits[len(edits) // 2 :]
            return False
        writers = [each for each, outcome in zip(edits, outcomes, strict=True) if outcome.writes]
        swapped, seen = yield from self._send(swap, combined.race, writers)
        combined.saw(seen)
        if swapped:
            return True
        if seen.blocked:
            combined.finish(outcomes, draft.body, began, blocked=True)
            combined.saw(seen._replace(blocked=False))
        if not combined.own.done:
            yield from self._queue_again(combined)
        return False

    def _queue_again(self, combined: _Combined) -> Rule[None]:
        # If another task in this process has taken over the key, wait for it instead of competing with it.
        yield LockKey(combined.key)
        # Include the edits that have arrived since, so that a renewal does not have to wait for these retries. The last
        # response predates those edits, so it cannot confirm their results.
        for late in self._claim_edits(combined.key, combined.own, COMBINED_MAX - len(combined.edits)):
            combined.edits.append(late)
            combined.race.pause_max_s = min(combined.race.pause_max_s, late.pause_max_s)
            combined.fresh = False

    def _send(self, swap: Swap, race: Race, writers: list[_Edit]) -> Rule[tuple[bool, Seen]]:
        """Send a conditional write, and keep it in ``_unanswered`` until a response arrives."""
        versions = self._note_unanswered(swap)
        for each in writers:
            each.unanswered += 1
        answer = yield from self.compete(swap, race)
        for each in writers:
            each.unanswered -= 1
        self._note_answered(swap, versions)
        return answer

    def _note_unanswered(self, swap: Swap) -> deque[object]:
        versions = self._unanswered.get(swap.key) or deque(maxlen=UNANSWERED_KEPT)
        _remember(self._unanswered, swap.key, versions, self.leases_held())
        versions.append(swap.version)
        return versions

    def _note_answered(self, swap: Swap, versions: deque[object]) -> None:
        if swap.version in versions:
            versions.remove(swap.version)
        if not versions and self._unanswered.get(swap.key) is versions:
            del self._unanswered[swap.key]

    # Contention handling. See ``contention.py``.

    def _just_written(self, body: Body) -> bool:
        return self.approximate_age(body.at, body.wall) < GAP_S

    def pause_for_priority(self, key: str, body: Body, race: Race) -> Rule[bool]:
        """Pause before writing a busy document if another client has requested priority.

        Return True if this method slept or contacted the store, because the document may have changed in the meantime.
        """
        if body.streak < BUSY_STREAK or race.pause_max_s <= 0 or not self._just_written(body):
            return False
        now = self.clock()
        tick = self.approximate_time() // TICK_S * TICK_S
        checked, pause_until = self._checked.get(key, (None, 0.0))
        if race.starving(now):
            return False
        if now < pause_until:
            pause_s = min(pause_until - now, race.pause_max_s)
            race.pause_max_s = 0.0
            yield Sleep(pause_s, keeps_lock=True)
            race.losses = 0
        elif checked != tick and not race.checked:
            race.checked = True
            yield from self._check_priority(key, tick)
        else:
            return False
        return True

    def compete(self, swap: Swap, race: Race) -> Rule[tuple[bool, Seen]]:
        """Send a compare-and-swap. If this client keeps losing to other writers, also ask them to pause."""
        sent = self.clock()
        if sent < race.priority_until or not race.starving(sent):
            answer = yield from self.swap(swap)
        else:
            key = PRIORITY + swap.key
            duration_s = TICK_S + race.pause_needed_s
            body = PriorityBody(
                until=round(self.approximate_time() + duration_s, 3), pause=round(race.pause_needed_s, 4)
            )
            request = self.write(key, Draft(body, race.request, durable=False))
            answer, (requested, race.request) = yield from self.swap_all([swap, request])
            if not requested:
                # Another client may already have requested a similar pause, which serves this client too.
                other = decode(PriorityBody, key, race.request.value)
                duration_s = other.until - self.approximate_time()
                requested = 0 < duration_s <= TICK_S + PAUSE_MAX_S and other.pause >= race.pause_needed_s / 2
            race.priority_until = sent + duration_s if requested else 0.0
        if not answer[0]:
            race.lost(sent, self.clock())
        return answer

    def _check_priority(self, key: str, tick: float) -> Rule[None]:
        body = yield from self.get(PriorityBody, PRIORITY + key)
        # Ignore a request that expires impossibly far in the future, because its writer's clock must be wrong.
        active = 0 < body.until - tick <= 2 * TICK_S + PAUSE_MAX_S
        pause_s = tick + body.pause - self.approximate_time() if active else 0.0
        _remember(self._checked, key, (tick, self.clock() + min(pause_s, PAUSE_MAX_S)))
