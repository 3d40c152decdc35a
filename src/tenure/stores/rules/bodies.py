"""The contents of each kind of document, and their JSON encoding.

A body is a mutable dataclass whose fields hold immutable values, so a shallow copy is safe to edit. Change a named
tuple with ``_replace``, which keeps the fields that a newer release added to it.
"""

from __future__ import annotations

import functools
import json
import operator
import typing
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, TypeVar, cast
from urllib.parse import quote, unquote

from tenure.core.backend import Loss
from tenure.core.codec import MALFORMED, NOT_STORED, Codec
from tenure.core.values import EventKind
from tenure.runtime.errors import OTHER_RELEASE_HINT, ProtocolError
from tenure.stores.rules import calls
from tenure.stores.rules.holders import Stamp, StoredHolder
from tenure.stores.store import Durability

FORMAT: Final = 2

Cause = Literal["restart", "failover", "copy", "unknown"]
Trust = Literal["trusted", "unproven", "lost"]


class StoredWaiter(NamedTuple):
    id: str
    node: str


class Unsettled(NamedTuple):
    """A record write that a former lease holder started, and that may still be in flight."""

    key: str
    token: int


class FormerHolder(NamedTuple):
    """A lease that has ended, but whose holder may still have fenced transactions open.

    tenure may abort those transactions once the interval ``stamp`` has expired.
    """

    token: int
    slot: int
    max_leaders: int
    stamp: Stamp


class StoredEvent(NamedTuple):
    """An entry in a name's history, such as a grant or a release.

    Events make up most of a document but are rarely read, so each is serialized once and stored as a string.
    """

    number: int
    kind: EventKind
    at: float
    slot: int
    token: int
    reason: str
    worker_version: str | None
    node: str

    def line(self) -> str:
        version = "" if self.worker_version is None else "=" + quote(self.worker_version)
        return f"{self.number} {self.kind} {self.at:.6f} {self.slot} {self.token} {self.reason} {version} {self.node}"

    @classmethod
    def parse(cls, line: str) -> StoredEvent:
        number, kind, at, slot, token, reason, version, node = line.split(" ", 7)
        worker_version = unquote(version[1:]) if version else None
        return cls(int(number), cast(EventKind, kind), float(at), int(slot), int(token), reason, worker_version, node)


class StoredPosition(NamedTuple):
    """The stored fields of a ``Position``. ``ScannedIndex`` also reads them."""

    queue: str
    time: int
    level: int = 0


class PossibleLoss(NamedTuple):
    """A crash, failover or restore that has not yet been classified as harmless or as a loss. See ``losses.py``.

    Attributes:
        previous: the epoch recorded in the root document before the event, or empty if there was no root document.
        loss: the time range of the writes that may have been lost.
        trust: whether all writes are believed to have survived. Evidence from a surviving process can change
            ``"unproven"`` to ``"trusted"``, and either of those to ``"lost"``.
        examined_to: see ``EpochInfo``.
    """

    epoch: str
    previous: str
    loss: Loss
    trust: Trust
    examined_to: str | None = None


@dataclass(slots=True)
class Body:
    """The fields that are common to all documents.

    Attributes:
        at: the time of the last write, according to the store's clock. It never decreases.
        wall: the time of the last write, according to the writer's wall clock.
        streak: the number of writes in quick succession, which is used to detect contention. See ``contention.py``.
        unknown: the fields that a newer release added.
    """

    at: float = 0.0
    wall: float = 0.0
    streak: int = 0
    unknown: dict[str, Any] | None = field(default=None, compare=False, metadata=NOT_STORED)


@dataclass(slots=True)
class NameBody(Body):
    """The holders, waiters and history of one lease name.

    Attributes:
        token: the fencing token of the most recent grant.
        epoch: the epoch in which that grant was made, after its grace period had ended.
        turn: the interval within which the first waiter must take a free slot.
        watched: whether a client outside the queue wants to be notified of the next free slot.
        revocations: the tokens that each recent revocation affected, by revocation id.
        events: the most recent events, in the format of ``StoredEvent.line``.
        newest_event: the number of the most recent event.
        dropped_event: the number of the last event that was dropped from ``events`` to make room.
    """

    token: int = 0
    epoch: str = ""
    holders: tuple[StoredHolder, ...] = ()
    unsettled: tuple[Unsettled, ...] = ()
    former: tuple[FormerHolder, ...] = ()
    waiters: tuple[StoredWaiter, ...] = ()
    turn: Stamp | None = None
    watched: bool = False
    revocations: Mapping[str, list[int]] = field(default_factory=dict)
    events: tuple[str, ...] = ()
    newest_event: int = 0
    dropped_event: int = 0


@dataclass(slots=True)
class RecordBody(Body):
    """The stored form of a record.

    Attributes:
        value: the value in base64, or None if the record does not exist.
        name: the lease name that the record is bound to.
        token: the fencing token of the lease under which the record was written.
        recent: the versions of the most recent writes, by write id. A writer whose response was lost uses this to find
            out whether its write was applied.
        keep: True if the document must never be deleted, because a delayed write that expects the key to be absent
            could then succeed.
        position: the record's place in the index.
    """

    value: str | None = None
    version: int = 0
    name: str = ""
    token: int | None = None
    recent: Mapping[str, int] = field(default_factory=dict)
    keep: bool = False
    position: StoredPosition | None = None


@dataclass(slots=True)
class RootBody(Body):
    """The root document of a namespace, which describes the current epoch and the event that started it.

    Attributes:
        grace: the length of a grace period in seconds. All processes must use the same value.
        period: the grace period of the current epoch.
        cause: the kind of event that ended the previous epoch, or None if no previous epoch is known.
        began: the time of that event. Tokens and versions generated after this time belong to the current epoch.
        suspect_since: writes between this time and ``began`` may have been lost. It is 0 if the time is unknown.
        database, timeline: see ``EpochInfo``.
        created: when the namespace was first used.
        durability: the durability that the store last reported in this epoch.
        incidents: the crashes, failovers and restores whose grace period has not ended yet.
        losses: the earlier events in which the store may have lost writes.
    """

    epoch: str = ""
    grace: float | None = None
    period: Stamp | None = None
    cause: Cause | None = None
    began: float = 0.0
    suspect_since: float = 0.0
    database: str = ""
    timeline: str = ""
    created: float = 0.0
    durability: Durability = "none"
    incidents: tuple[PossibleLoss, ...] = ()
    losses: tuple[Loss, ...] = ()


@dataclass(slots=True)
class PriorityBody(Body):
    """A request that the writers of a busy document pause briefly, so that a slower client can write it.

    They pause for ``pause`` seconds in each tick, up to the time ``until``. See ``contention.py``.
    """

    until: float = 0.0
    pause: float = 0.0


B = TypeVar("B", bound=Body)
_to_json: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
# The checksum shows that tenure wrote a document, so its types need no check.
_codec: Final[Callable[[type], Codec]] = functools.cache(functools.partial(Codec, check_types=False))
_values: Final[Callable[[type], Any]] = functools.cache(lambda kind: operator.attrgetter(*typing.get_type_hints(kind)))


def copy(body: B) -> B:
    return type(body)(*_values(type(body))(body))


def _checksum(text: bytes) -> str:
    return f"{zlib.crc32(text):08x}"


def _dump(body: Body) -> dict[str, Any]:
    times = None
    if isinstance(body, NameBody) and len(body.holders) > calls.WHOLE_KEPT:
        body = copy(body)
        body.holders, times = calls.summarize(body.holders)
    stored = _codec(type(body)).dump(body)
    if times is not None:
        stored["holders"][0]["calls"] = times
    return stored


def _load(kind: type[B], stored: dict[str, Any]) -> B:
    # A summary stays the first holder, because new holders are appended.
    times = stored["holders"][0].pop("calls", None) if kind is NameBody and stored.get("holders") else None
    body = _codec(kind).load(stored)
    if times is not None:
        summary, *others = body.holders
        body.holders = (*calls.restore(summary, times, others), *others)
    return cast(B, body)


def _text_of(body: Body) -> str:
    stored = _dump(body)
    if not isinstance(body, RecordBody) or body.value is None or body.unknown:
        return _to_json(stored)
    # Base64 needs no escaping, and the search for characters that do would take most of the time. Without unknown
    # fields, only numbers come before the value.
    return _to_json(stored | {"value": ""}).replace('"value":""', f'"value":"{body.value}"', 1)


def encode(body: Body, write_id: str) -> bytes:
    text = _text_of(body).encode()
    return f'{{"format":{FORMAT},"id":"{write_id}","sum":"{_checksum(text)}","body":'.encode() + text + b"}"


def decode(kind: type[B], key: str, value: bytes | None) -> B:
    """Decode a document, or return an empty body if the key does not exist.

    Raise ``ProtocolError`` if the document is corrupt or has an unsupported format.
    """
    if value is None:
        return kind()
    is_intact = False
    try:
        whole = json.loads(value.decode())
        if whole["format"] > FORMAT:
            raise ProtocolError(
                f"the document {key!r} was written by a newer version of tenure (format {whole['format']})",
                "upgrade tenure in this process",
            )
        if 0 < whole["format"] < FORMAT:
            raise ProtocolError(
                f"the document {key!r} was written by an earlier release of tenure (format {whole['format']})",
                "keep this data for the release that wrote it, and give this process another namespace",
            )
        is_intact = whole["format"] == FORMAT and whole["sum"] == _checksum(value.partition(b'"body":')[2][:-1])
        if is_intact:
            return _load(kind, whole["body"])
    except MALFORMED:
        if is_intact:
            raise ProtocolError(
                f"the document {key!r} was written by an incompatible version of tenure", OTHER_RELEASE_HINT
            ) from None
    raise ProtocolError(
        f"the document {key!r} is corrupt", "stop the processes that use it, then delete it from the store"
    )
