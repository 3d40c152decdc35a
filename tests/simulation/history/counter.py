"""Detect lost updates of a counter that several processes increment by reading it and writing the next value.

The counter records ``write`` events with the fields ``name``, ``process``, ``token``, ``value`` and ``took``. ``took``
is false if the write was rejected, in which case it has no effect. The counter starts at 0.
"""

from __future__ import annotations

from collections.abc import Iterable

from tests.simulation.history.recorder import Record


def lost_increments(events: Iterable[Record]) -> list[str]:
    """Return a description of every accepted write that is not exactly one more than the previous value."""
    wrong = []
    last: dict[str, Record] = {}
    for event in events:
        if event["kind"] != "write" or not event["took"]:
            continue
        before = last.get(event["name"], {"value": 0, "process": "nobody", "token": 0})
        if event["value"] != before["value"] + 1:
            wrong.append(
                f"counter {event['name']!r}: {event['process']} wrote {event['value']} under token {event['token']} "
                f"at {event['at']:.4f}, overwriting {before['value']} from {before['process']} under token "
                f"{before['token']}: an increment is lost"
            )
        last[event["name"]] = event
    return wrong
