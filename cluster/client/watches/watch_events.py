"""Parses lease events from replies."""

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
    """Return log fields that say who held the previous lease and how it ended.

    Only a grant from the wait queue includes this information. For other replies the result is an empty string.
    """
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
        raise ValueError("malformed event")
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
    """Return the latest event's sequence number from a WATCH reply. Raises ValueError if it is malformed."""
    _, first, last, _ = reply
    if type(first) is not int or type(last) is not int:
        raise ValueError("malformed event page")
    return last


def read_page(reply: list[Any], after: int) -> tuple[list[LeaseEvent | WatchGap], int]:
    """Return the events that follow sequence number ``after``, and the watch's new position.

    The list starts with a ``WatchGap`` if events were missed. Raises ValueError if the reply is malformed.
    """
    _, first, last, rows = reply
    if type(first) is not int or type(last) is not int or type(rows) is not list:
        raise ValueError("malformed event page")
    items: list[LeaseEvent | WatchGap] = []
    if first != after + 1:
        items.append(WatchGap(after, first - 1))
    items.extend(map(_event, rows))
    return items, last
