"""The contents of every kind of document, and their JSON form.

A body is a mutable dataclass whose fields hold immutable values, so a shallow copy is enough to edit it. A field that has its default
value is not stored.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import operator
import types
import typing
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, TypeVar, cast
from urllib.parse import quote, unquote

from tenure.core.backend import Loss
from tenure.core.errors import ProtocolError
from tenure.core.values import EventKind
from tenure.stores.store import Durability

FORMAT: Final = 2

Cause = Literal["restart", "failover", "copy", "unknown"]
Trust = Literal["trusted", "unproven", "lost"]


class Stamp(NamedTuple):
    """A period of time, such as a lease. ``Documents.left`` decides when it is over.

    Attributes:
        id: new for each stamp, so that an observer can tell how long it has known this one.
        seconds: the length of the period.
        store: its end by the store's clock.
        wall: its end by the wall clock of the process that wrote it.
    """

    id: str
    seconds: float
    store: float
    wall: float


class StoredHolder(NamedTuple):
    """One lease on a name. PostgreSQL's ``tenure_fence`` reads ``token`` and ``ended``.

    Attributes:
        id: of the acquisition.
        since: when it was granted, by the store's clock.
        renew_every: the seconds between automatic renewals, or 0 if there are none.
        client: lets a witness end the lease when the holder's process has died. Empty if it must not.
        minimum: the ``min_lease_time``, which a witness must respect.
        writes: the keys of the records that the holder may be writing.
        used: the holder has written this entry, which proves that the grant reached it.
        revoked: the lease can no longer be extended.
        ended: the lease was released, but occupies its slot until its ``min_lease_time`` is over.
    """

    id: str
    token: int
    slot: int
    node: str
    max_leaders: int
    lease_time: float
    since: float
    stamp: Stamp
    metadata: str = ""
    renew_every: float = 0.0
    client: str = ""
    minimum: Stamp | None = None
    writes: tuple[str, ...] = ()
    used: bool = False
    revoked: bool = False
    ended: bool = False


class StoredWaiter(NamedTuple):
    id: str
    node: str
    client: str = ""


class Unsettled(NamedTuple):
    """A record write that a former holder may still make."""

    key: str
    token: int


class FormerHolder(NamedTuple):
    """A lease that may still have fenced transactions open. They may be aborted when ``stamp`` is over."""

    token: int
    slot: int
    max_leaders: int
    stamp: Stamp


class Candidate(NamedTuple):
    """A candidate of a strategic election. ``id`` identifies its registration, and times are by the store's clock."""

    id: str
    node: str
    since: float
    stamp: Stamp
    weight: float
    rank: int
    metadata: str
    last_start: float | None = None
    last_end: float | None = None
    completed: int = 0
    failed: int = 0


class StoredEvent(NamedTuple):
    """Something that happened to a lease.

    Events are most of a document but are rarely read, so each is stored as one line of text, which is built only once.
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


class Incident(NamedTuple):
    """An event that started an epoch, until it is decided whether it counts as a loss. See ``losses.py``.

    Attributes:
        previous: the epoch that the root had before, or empty if there was no root.
        loss: what may have been lost.
        trust: a survivor can turn ``"unproven"`` into ``"trusted"``, and either of them into ``"lost"``.
        examined_to: see ``EpochInfo``.
    """

    epoch: str
    previous: str
    loss: Loss
    trust: Trust
    examined_to: str | None = None


@dataclass(slots=True)
class Body:
    """What every document has.

    Attributes:
        at: the time of the last write by the store's clock. It never decreases.
        wall: the same time by the writer's wall clock.
        streak: how many writes have followed each other without a pause. See ``contention.py``.
    """

    at: float = 0.0
    wall: float = 0.0
    streak: int = 0


@dataclass(slots=True)
class NameBody(Body):
    """The state of one name.

    Attributes:
        token: of the newest grant.
        epoch: the epoch whose grace period had ended when that grant was made.
        turn: the time within which the first waiter must take a free slot.
        revision: changes whenever the candidates do.
        claimed: when a candidate first claimed the free name.
        elected: the token of the last grant to a candidate.
        revocations: the newest revocations by id, each with the tokens of the leases that it ended.
        events: the newest events, as ``StoredEvent.line`` writes them.
        newest_event: the number of the last event.
        dropped_event: the number of the last event that no longer fits.
    """

    token: int = 0
    epoch: str = ""
    holders: tuple[StoredHolder, ...] = ()
    unsettled: tuple[Unsettled, ...] = ()
    former: tuple[FormerHolder, ...] = ()
    waiters: tuple[StoredWaiter, ...] = ()
    turn: Stamp | None = None
    candidates: tuple[Candidate, ...] = ()
    revision: int = 0
    claimed: float | None = None
    elected: int = 0
    revocations: Mapping[str, list[int]] = field(default_factory=dict)
    events: tuple[str, ...] = ()
    newest_event: int = 0
    dropped_event: int = 0


@dataclass(slots=True)
class RecordBody(Body):
    """One record.

    Attributes:
        value: in base64, or None if the record does not exist.
        name: the name that the record is bound to.
        token: of the lease under which it was written.
        recent: the versions of the last writes by their ids, so that a writer whose answer was lost can find its write.
        keep: a late write may expect this key to be absent, so the document must never be deleted.
    """

    value: str | None = None
    version: int = 0
    name: str = ""
    token: int | None = None
    recent: Mapping[str, int] = field(default_factory=dict)
    keep: bool = False


@dataclass(slots=True)
class RootBody(Body):
    """The store's current epoch, and the event that started it.

    Attributes:
        grace: the length of a grace period, which all processes must agree on.
        period: the grace period of this epoch.
        cause: what ended the previous epoch, or None if no previous epoch is known.
        began: when that happened. Numbers from this time on belong to this epoch.
        suspect_since: writes between this time and ``began`` may be lost. 0 if the store cannot tell.
        database, timeline: see ``EpochInfo``.
        created: when the namespace was first used.
        durability: what the store last promised in this epoch.
        incidents: the events whose grace period has not ended yet.
        losses: the earlier events that were not trusted.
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
    incidents: tuple[Incident, ...] = ()
    losses: tuple[Loss, ...] = ()


@dataclass(slots=True)
class PriorityBody(Body):
    """A request that the writers of another document pause for ``pause`` seconds at a time, until ``until``."""

    until: float = 0.0
    pause: float = 0.0


B = TypeVar("B", bound=Body)
_Convert = Callable[[Any], Any]
_REQUIRED: Final = object()
_to_json: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


class _Codec:
    """Converts a body or a named tuple to a JSON object and back, following its type annotations."""

    def __init__(self, kind: Any) -> None:
        hints = typing.get_type_hints(kind)
        defaults = kind._field_defaults if hasattr(kind, "_fields") else dataclasses.asdict(kind())
        self._kind: Any = kind
        self.values: Callable[[Any], tuple[Any, ...]] = operator.attrgetter(*hints)
        converters = {name: _converters(hint) for name, hint in hints.items()}
        self._dumpers = [(name, defaults.get(name, _REQUIRED), dump) for name, (dump, _) in converters.items()]
        self._loaders = {name: load for name, (_, load) in converters.items() if load is not None}

    def dump(self, instance: Any) -> dict[str, Any]:
        return {
            name: value if dump is None else dump(value)
            for (name, default, dump), value in zip(self._dumpers, self.values(instance), strict=True)
            if value != default
        }

    def load(self, stored: dict[str, Any]) -> Any:
        for name, load in self._loaders.items():
            if name in stored:
                stored[name] = load(stored[name])
        return self._kind(**stored)


_codec: Final[Callable[[Any], _Codec]] = functools.cache(_Codec)


def _converters(hint: Any) -> tuple[_Convert | None, _Convert | None]:
    """Return the functions that dump and load a value of this type. None means that JSON needs no conversion."""
    origin = typing.get_origin(hint)
    if origin in (typing.Union, types.UnionType):
        # None is always the default, so it is never stored.
        return _converters(typing.get_args(hint)[0])
    if origin is tuple:
        dump, load = _converters(typing.get_args(hint)[0])
        if dump is None or load is None:
            return None, tuple
        return lambda items: list(map(dump, items)), lambda items: tuple(map(load, items))
    if hasattr(hint, "_fields"):
        return _codec(hint).dump, _codec(hint).load
    return None, None


def copy(body: B) -> B:
    return type(body)(*_codec(type(body)).values(body))


def _checksum(text: bytes) -> str:
    return f"{zlib.crc32(text):08x}"


def encode(body: Body, write_id: str) -> bytes:
    text = _to_json(_codec(type(body)).dump(body)).encode()
    return f'{{"format":{FORMAT},"id":"{write_id}","sum":"{_checksum(text)}","body":'.encode() + text + b"}"


def decode(kind: type[B], key: str, value: bytes | None) -> B:
    """Return the body of a document, which is empty if the key is absent. Raises ProtocolError."""
    if value is None:
        return kind()
    try:
        whole = json.loads(value)
        if whole["format"] > FORMAT:
            raise ProtocolError(
                f"the document {key!r} has the newer format {whole['format']}", "upgrade tenure in this process"
            )
        if whole["format"] < FORMAT:
            raise ProtocolError(
                f"the document {key!r} was written by a development version of tenure",
                "use a new namespace, or stop all processes and delete the old one",
            )
        if whole["sum"] == _checksum(value.partition(b'"body":')[2][:-1]):
            return cast(B, _codec(kind).load(whole["body"]))
    except (ValueError, TypeError, KeyError, RecursionError):
        pass
    raise ProtocolError(
        f"the document {key!r} is damaged", "stop the processes that use it, then delete it from the store"
    )
