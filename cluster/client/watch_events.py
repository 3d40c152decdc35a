"""What a watch reports: events of leases, and gaps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Any, Final, Literal

from tenure.cluster.client.arguments import read_metadata
from tenure.cluster.client.values import version_in
from tenure.cluster.protocol.codes import Event, Outcome

EventKind = Literal["granted", "extended", "released", "expired", "revoked", "vacated"]


@dataclass(frozen=True, slots=True)
class LeaseEvent:
    """What happened to one lease. The events of a raft group are numbered, and every node gives an event the same number.

    Attributes:
        sequence: the event's number, larger than that of every earlier event, also across a restore. You can resume a watch after it.
        kind: ``"granted"``, ``"extended"`` (by hand, and only if you ask for it), ``"released"``, ``"expired"``, ``"revoked"``, or
            ``"vacated"``: the ``min_lease_time`` after an early release has passed, and the slot is free.
        name, slot, token, node_id: of the lease. ``node_id`` is the holder's name for people.
        reason: for a release, how the action ended: ``"completed"``, ``"failed"``, ``"lost"``, ``"cancelled"``, ``"not_started"``;
            ``"abandoned"``: the lease was granted to a caller that had given up; ``"process_ended"``: the holder's process died.
            For a revocation ``"marked"``: the lease ends when its holder confirms, or at its deadline; or ``"forced"``: it ended at
            once. Otherwise empty.
        cluster_time: when it happened, in seconds of cluster time.
        at: the same moment by the raft leader's wall clock, for people. None: the node that answered does not know it.
        worker_version: for a grant, the release of the program that holds the lease, if it says so.
    """

    sequence: int
    kind: EventKind
    name: str
    slot: int
    token: int
    node_id: str
    reason: str = ""
    cluster_time: float = 0.0
    # Not every node knows it.
    at: datetime | None = field(default=None, compare=False)
    worker_version: str | None = None


@dataclass(frozen=True, slots=True)
class WatchGap:
    """The nodes no longer know some events, so you missed them. List the leases again with ``leases``.

    A node keeps only the newest events. It also loses older ones when it loads a snapshot, and when the raft group is restored or formed
    again.

    Attributes:
        after: the number of the last event that you got.
        sequence: the watch continues after this number. It is smaller than ``after`` if the raft group never gave out that number.
        kind: always ``"gap"``.
    """

    after: int
    sequence: int
    kind: Literal["gap"] = field(default="gap", init=False)


_KINDS: Final[dict[int, EventKind]] = {
    Event.GRANTED: "granted",
    Event.EXTENDED: "extended",
    Event.RELEASED: "released",
    Event.ABANDONED: "released",
    Event.EXPIRED: "expired",
    Event.REVOKED: "revoked",
    Event.FREED: "revoked",
    Event.VACATED: "vacated",
}
_REASONS: Final[dict[int, str]] = {Event.ABANDONED: "abandoned", Event.REVOKED: "marked", Event.FREED: "forced"}


def _reason(kind: int, detail: Any) -> str:
    return Outcome(detail).name.lower() if kind == Event.RELEASED else _REASONS.get(kind, "")


def previous_lease(reply: Sequence[Any]) -> str:
    """How the lease ended before the one that was waited for, and whose it was. For the log. Empty if the reply does not say."""
    try:
        kind, node_id, detail = reply[5]
        how = _reason(kind, detail) if _KINDS[kind] == "released" else _KINDS[kind]
        holder = node_id.decode()
    except (IndexError, KeyError, TypeError, ValueError, AttributeError):
        return ""
    return f" after={how} previous={holder if holder.isprintable() else repr(holder)}"


def _event(row: Any) -> LeaseEvent:
    sequence, kind, name, slot, token, node_id, detail, time_ms, wall_ms = row
    if kind not in _KINDS or not all(type(number) is int for number in (sequence, slot, token, time_ms)):
        raise ValueError("not an event")
    return LeaseEvent(
        sequence,
        _KINDS[kind],
        name.decode("ascii"),
        slot,
        token,
        node_id.decode("utf-8", "replace"),
        _reason(kind, detail),
        time_ms / 1000,
        None if wall_ms is None else datetime.fromtimestamp(wall_ms / 1000, timezone.utc),
        version_in(read_metadata(detail)) if kind == Event.GRANTED else None,
    )


def position(reply: list[Any]) -> int:
    """The number of the newest event, from the reply to a watch that asks only for it. Raises ValueError if the reply is malformed."""
    _, first, last, _ = reply
    if type(first) is not int or type(last) is not int:
        raise ValueError("not a page of events")
    return last


def read_page(reply: list[Any], after: int) -> tuple[list[LeaseEvent | WatchGap], int]:
    """The items for a watch that had seen ``after``, and its new position. Raises ValueError if the reply is malformed."""
    _, first, last, rows = reply
    if type(first) is not int or type(last) is not int or type(rows) is not list:
        raise ValueError("not a page of events")
    told: list[LeaseEvent | WatchGap] = []
    if first != after + 1:
        told.append(WatchGap(after, first - 1))
    told.extend(map(_event, rows))
    return told, last
