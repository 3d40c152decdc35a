"""Documents: how they are read and changed, and when the time that one of them promises is over."""

from __future__ import annotations

import json
import zlib
from collections import OrderedDict
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

from tenure.core.errors import CoordinationError, ProtocolError, Unavailable
from tenure.core.limits import CLOCK_DRIFT
from tenure.stores.store import DOCUMENT_MAX_BYTES, Document, Read, Seen, Swap

FORMAT: Final = 1
NUMBERS_PER_S: Final = 1 << 21
# By how much both wall clocks must be past an end.
SLACK_S: Final = 1.0
# An older reading of the store's clock is taken again.
READING_S: Final = 60.0
CACHED_MAX: Final = 512
BEATS_MAX: Final = 50_000

T = TypeVar("T")
Json = dict[str, Any]
_encode: Final = json.JSONEncoder(separators=(",", ":")).encode


class Scan(NamedTuple):
    prefix: str
    cursor: object | None


class Turn(NamedTuple):
    """Wait until no other call of this process changes the key. This saves refused swaps; safety does not depend on it."""

    key: str


class Pause(NamedTuple):
    """Wait for this long, or until the call is woken."""

    seconds: float


Request = Read | Swap | Scan | Turn | Pause
Rule = Generator[Request, Any, T]


def refused(detail: str, hint: str) -> Unavailable:
    """The error for a call that the rules refuse. The store has answered, so it is no outage."""
    error = Unavailable(detail, hint)
    error.answered = True
    return error


def _checksum(body: bytes) -> str:
    return f"{zlib.crc32(body):08x}"


def decode(key: str, seen: Seen) -> Json:
    """Return the body of a document, which is empty if the key is absent. Raises ProtocolError."""
    if seen.value is None:
        return {}
    try:
        whole = json.loads(seen.value)
        if whole["format"] > FORMAT:
            raise ProtocolError(
                f"the document {key!r} has the newer format {whole['format']}", "upgrade tenure in this process"
            )
        if whole["sum"] == _checksum(seen.value.partition(b'"body":')[2][:-1]):
            return dict(whole["body"])
    except (ValueError, TypeError, KeyError, RecursionError):
        pass
    raise ProtocolError(
        f"the document {key!r} is damaged", "stop the processes that use it, then delete it from the store"
    )


def _keep(cache: OrderedDict[str, T], key: str, value: T) -> None:
    cache[key] = value
    cache.move_to_end(key)
    if len(cache) > CACHED_MAX:
        cache.popitem(last=False)


def _copy(value: Any) -> Any:
    if isinstance(value, dict):
        return {field: _copy(each) for field, each in value.items()}
    return [_copy(each) for each in value] if isinstance(value, (list, tuple)) else value


def _copy_body(body: Json) -> Json:
    """Events are most of a document. Copies share them, since no rule edits an event."""
    return {field: list(each) if field == "events" else _copy(each) for field, each in body.items()}


@dataclass(slots=True)
class Draft:
    """A document while a rule edits it. It is written if ``body`` has changed, or with ``force``."""

    body: Json
    seen: Seen
    wake: str = ""
    force: bool = False


@dataclass(frozen=True, slots=True)
class Changed(Generic[T]):
    """What an edit returned, the body afterwards, the store's epoch, and a time before the swap was sent."""

    value: T
    body: Json
    epoch: str
    began: float


class Documents:
    """What one process knows of the documents and of the store's clock.

    Args:
        clock: this process's monotonic clock.
        wall: this machine's wall clock.
        clock_step: see ``Store``.
        clocks: whether two wall clocks that agree may end a promise.

    Attributes:
        epoch: of the last answer. None before the first one.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        wall: Callable[[], float],
        entropy: Callable[[int], bytes],
        clock_step: float,
        clocks: bool,
    ) -> None:
        self.clock = clock
        self.wall = wall
        self._entropy = entropy
        self._clock_step = clock_step
        self._clocks = clocks
        self.epoch: str | None = None
        self._cache: OrderedDict[str, Seen] = OrderedDict()
        # By key, the last value that this process sent, and its body. Decoding it again would cost more than the request.
        self._sent: OrderedDict[str, tuple[bytes, Json]] = OrderedDict()
        self._over_at: OrderedDict[str, float] = OrderedDict()
        # The store's clock lies between ``clock() + _least`` and ``clock() + _most``.
        self._least = self._most = 0.0
        self._read_at = float("-inf")

    def new_id(self) -> str:
        return self._entropy(8).hex()

    # Time.

    def store_time(self) -> float:
        """The store's clock, rounded down."""
        return self.clock() + self._least

    def time_in(self, body: Json) -> float:
        """The store's clock, but not before the document's last write."""
        return max(float(body.get("at", 0.0)), round(self.store_time(), 6))

    def number_after(self, last: int) -> int:
        """A token or a version. The clock carries it over numbers that the store has forgotten or swept."""
        return max(last + 1, int(self.store_time() * NUMBERS_PER_S))

    def stamp(self, seconds: float) -> Json:
        """A promise to stay for so long from now: as a duration, by the store's clock, and by this machine's."""
        now = self.clock()
        by_store = now + self._most + (now - self._read_at) * CLOCK_DRIFT + seconds
        return {
            "beat": self.new_id(),
            "for": round(seconds, 4),
            "store": round(by_store, 3),
            "wall": round(self.wall() + seconds, 3),
        }

    def left(self, stamped: Json) -> float:
        """Seconds until a stamp that the store has shown is certainly over.

        It is over once this process has known it for its whole duration, or once both wall clocks say so. One wrong clock only delays that.
        """
        beat, now = stamped["beat"], self.clock()
        if beat in self._over_at:
            self._over_at.move_to_end(beat)
        else:
            by_store = stamped["store"] - self.store_time() + (now - self._read_at) * CLOCK_DRIFT
            self._over_at[beat] = now + min(stamped["for"], self.by_clocks(by_store, stamped["wall"] - self.wall()))
            if len(self._over_at) > BEATS_MAX:
                self._over_at.popitem(last=False)
        return self._over_at[beat] - now

    def by_clocks(self, by_store: float, by_wall: float) -> float:
        return max(by_store, by_wall) + SLACK_S if self._clocks else float("inf")

    # Requests.

    def _note(self, seen: Seen, sent: float) -> None:
        self.epoch = seen.epoch
        if seen.now is not None and sent >= self._read_at:
            # A reading is as old as its request: the process may have stood still since, and a token from it would be too low.
            self._read_at = sent
            self._least, self._most = seen.now - self.clock(), seen.now + self._clock_step - sent

    def read(self, key: str) -> Rule[Seen]:
        sent = self.clock()
        seen: Seen = yield Read(key)
        self._note(seen, sent)
        return seen

    def swap(self, key: str, version: object | None, body: Json | None, wake: str = "") -> Rule[tuple[bool, Seen]]:
        """Write ``body``, or delete the key if it is None."""
        new = None if body is None else self._document(key, body, wake)
        sent = self.clock()
        answer: tuple[bool, Seen] = yield Swap(key, version, new)
        self._note(answer[1], sent)
        return answer

    def _document(self, key: str, body: Json, wake: str) -> Document:
        body["at"], body["wall"] = self.time_in(body), round(self.wall(), 3)
        written, text = self.new_id(), _encode(body).encode()
        value = f'{{"format":{FORMAT},"id":"{written}","sum":"{_checksum(text)}","body":'.encode() + text + b"}"
        if len(value) > DOCUMENT_MAX_BYTES:
            raise refused(
                f"the document {key!r} would exceed {DOCUMENT_MAX_BYTES} bytes", "use less metadata, or several names"
            )
        _keep(self._sent, key, (value, _copy_body(body)))
        holder = next((each["node"] for each in body.get("holders", ()) if "ended" not in each), "")
        return Document(written, value, body.get("token", 0), wake, holder)

    def scan(self, prefix: str, cursor: object | None) -> Rule[tuple[dict[str, Seen], object | None]]:
        if self.clock() - self._read_at > READING_S:
            yield from self.read("root")
        page: tuple[dict[str, Seen], object | None] = yield Scan(prefix, cursor)
        return page

    def change(self, key: str, edit: Callable[[Draft], T]) -> Rule[Changed[T]]:
        """Read, edit and swap until it holds. A cached document may lead to a swap, but never to an answer."""
        yield Turn(key)
        seen, fresh = self._cache.pop(key, None) or Seen(None, None, None, self.epoch or ""), False
        while True:
            while self.clock() - self._read_at > READING_S:
                seen, fresh = (yield from self.read(key)), True
            began = self.clock()
            try:
                sent = self._sent.get(key)
                before = sent[1] if sent and sent[0] == seen.value else decode(key, seen)
                draft = Draft(_copy_body(before), seen)
                value = edit(draft)
                changed = draft.force or draft.body != before
            except CoordinationError:
                if fresh:
                    raise
                changed = False
            if changed:
                done, seen = yield from self.swap(key, seen.version, draft.body, draft.wake)
            elif not (done := fresh):
                seen = yield from self.read(key)
            if done:
                _keep(self._cache, key, seen)
                return Changed(value, draft.body, seen.epoch, began)
            fresh = True
