"""Reads the events of leases out of replies."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timezone
from typing import Any, Final

from tenure.cluster.protocol.codes import Event
from tenure.core.arguments import read_metadata
from tenure.core.values import EventKind, LeaseEvent, Outcome, WatchGap, version_in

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
