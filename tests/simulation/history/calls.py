"""Parse a history into calls with their time intervals, and derive what is certain about each lease."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from tests.simulation.history.recorder import Record


@dataclass
class Call:
    """One call, from ``began`` to ``ended``. ``ended`` is infinite if the call never returned."""

    id: int
    process: str
    op: str
    names: list[str]
    about: dict[str, Any]
    began: float
    ended: float = inf
    result: str = "unknown"
    found: dict[str, Any] = field(default_factory=dict)


@dataclass
class Hold:
    """What the clients know about one grant.

    Attributes:
        asked: when acquire was called, which is the earliest possible time of the grant.
        received_at: when acquire returned, the latest possible time of the grant. Infinite if no client received it.
        held_at: the last time at which the holder considered the lease valid.
        over_at: when its release was confirmed, after which the slot was certainly free.
        lease_checks: the holder's lease checks, as (time, held, seconds left).
    """

    name: str
    slot: int
    token: int
    process: str
    asked: float
    received_at: float
    max_leaders: int = 1
    held_at: float = -inf
    over_at: float = inf
    lease_checks: list[tuple[float, bool, float]] = field(default_factory=list)


class Malformed(ValueError):
    """The events do not form a well-formed history."""


def read_calls(events: Iterable[Record]) -> dict[int, Call]:
    """Return all calls by id.

    Raises:
        Malformed: a return has no call, a call returns twice, or the events are not in time order.
    """
    calls: dict[int, Call] = {}
    now = -inf
    for event in events:
        if event["at"] < now:
            raise Malformed(f"time goes back at {event}")
        now = event["at"]
        if event["kind"] == "call":
            about = {
                key: value for key, value in event.items() if key not in ("at", "kind", "id", "process", "op", "names")
            }
            calls[event["id"]] = Call(event["id"], event["process"], event["op"], event["names"], about, now)
        elif event["kind"] == "return":
            call = calls.get(event["id"])
            if call is None or call.ended != inf:
                raise Malformed(f"a return without its call: {event}")
            call.ended, call.result, call.found = now, event["result"], event
    return calls


def read_holds(calls: dict[int, Call], events: Iterable[Record]) -> tuple[dict[int, Hold], list[str]]:
    """Return the grants that clients received, by token, and any violations such as a reused token (I2, I5)."""
    holds: dict[int, Hold] = {}
    wrong = []
    for call in calls.values():
        if call.op != "acquire" or call.result != "ok":
            continue
        if [grant[0] for grant in call.found["grants"]] != call.names:
            wrong.append(f"call {call.id} asked for {call.names} and was granted {call.found['grants']}")
        for name, slot, token in call.found["grants"]:
            if token in holds:
                wrong.append(
                    f"token {token} was returned by two calls, for {holds[token].name!r} and for {name!r} (I2, I5)"
                )
            holds[token] = Hold(
                name, slot, token, call.process, call.began, call.ended, call.about.get("max_leaders", 1)
            )
    for event in events:
        if event["kind"] == "check" and event["token"] in holds:
            hold = holds[event["token"]]
            hold.lease_checks.append((event["at"], event["held"], event["left"]))
            if event["held"]:
                hold.held_at = max(hold.held_at, event["at"])
    return holds, wrong
