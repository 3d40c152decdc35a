"""Check whether a correct lease service could have produced a history.

The approach comes from the checkers of Jepsen and Porcupine. Those search for a valid order of operations. Here the
fencing tokens already give the order of a slot's grants, so a single pass using the earliest possible times is enough.
A call with an unknown outcome may have taken effect at any time after it began, or never.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf

from tests.simulation.history.calls import Call, Hold, read_calls, read_holds
from tests.simulation.history.counter import lost_increments
from tests.simulation.history.record_checker import check_records
from tests.simulation.history.recorder import Record

CLOCK_SLACK_S = 0.02
"""The tolerance per second of remaining time, because a holder's clock may drift between two lease checks."""


def check(events: Sequence[Record]) -> list[str]:
    """Return a description of each violation. An empty list means that the history is valid."""
    calls = read_calls(events)
    holds, wrong = read_holds(calls, events)
    releases = [call for call in calls.values() if call.op == "release" and call.result == "ok"]
    for call in releases:
        hold = holds.get(call.about["token"])
        if hold is not None and not call.about.get("min_lease"):
            hold.over_at = min(hold.over_at, call.ended)
    wrong += tokens_increase(holds.values())
    wrong += deadlines_hold(holds.values())
    wrong += lost_increments(events)
    wrong += check_records(read_calls(until_a_restore(events)).values())
    reads = [call for call in calls.values() if call.op == "read" and call.result == "ok"]
    restores = [event["at"] for event in events if event["kind"] == "restored"]
    for name in sorted({hold.name for hold in holds.values()} | {call.names[0] for call in reads}):
        mine = sorted((hold for hold in holds.values() if hold.name == name), key=lambda hold: hold.token)
        wrong += exclusive(mine)
        guesses = _earliest_unseen_grant(calls.values(), name)
        wrong += linear(name, mine, [call for call in reads if call.names[0] == name], guesses, restores)
        wrong += refusals(name, mine, calls.values())
        wrong += too_late(mine, calls.values())
    return wrong


def until_a_restore(events: Sequence[Record]) -> Sequence[Record]:
    """Return the events before the first restore, which rolls records back and so starts a new record history."""
    at = next((position for position, event in enumerate(events) if event["kind"] == "restored"), len(events))
    return events[:at]


def tokens_increase(holds: Iterable[Hold]) -> list[str]:
    """Check I2: a request sent after another grant was received gets a higher token, whatever the lease name."""
    wrong = []
    newest = 0
    order = [(hold.asked, 1, hold.token) for hold in holds] + [(hold.received_at, 0, hold.token) for hold in holds]
    for at, asks, token in sorted(order):
        if asks and token <= newest:
            wrong.append(f"token {token} was requested at {at:.4f}, after token {newest} had been received (I2)")
        elif not asks:
            newest = max(newest, token)
    return wrong


def deadlines_hold(holds: Iterable[Hold]) -> list[str]:
    """Check I4: a holder's deadline never moves earlier, and a lost lease stays lost."""
    wrong = []
    for hold in holds:
        until, lost = -inf, False
        for at, held, left in hold.lease_checks:
            if held and lost:
                wrong.append(f"token {hold.token} was lost, and held again at {at:.4f}")
            if held and at + left < until - CLOCK_SLACK_S * max(1.0, left):
                wrong.append(f"token {hold.token} was shortened by {until - at - left:.4f} s at {at:.4f} (I4)")
            until = max(until, at + left) if held else until
            lost = lost or not held
    return wrong


def exclusive(holds: Sequence[Hold]) -> list[str]:
    """Check I1 and I8 for the grants of one name, sorted by token.

    The previous holder of a slot must have stopped before the next one receives its grant, and the number of holders
    must be within the ``max_leaders`` of each of them.
    """
    wrong = []
    for position, later in enumerate(holds):
        if later.slot >= later.max_leaders:
            wrong.append(
                f"slot {later.slot} of {later.name!r} was granted despite max_leaders={later.max_leaders} (I1)"
            )
        for earlier in holds[:position]:
            if earlier.slot == later.slot and earlier.held_at > later.received_at:
                wrong.append(
                    f"slot {later.slot} of {later.name!r}: token {earlier.token} was held at {earlier.held_at:.4f}, "
                    f"after {later.process} received token {later.token} at {later.received_at:.4f} (I8)"
                )
        beside = [earlier for earlier in holds[:position] if earlier.held_at > later.received_at]
        limit = min(hold.max_leaders for hold in (later, *beside))
        if len(beside) >= limit:
            wrong.append(
                f"{later.name!r}: tokens {[hold.token for hold in (*beside, later)]} were held at the same time "
                f"despite max_leaders={limit} (I1)"
            )
    return wrong


def too_late(holds: Sequence[Hold], calls: Iterable[Call]) -> list[str]:
    """Check I4: a release or an extension must fail once the slot has been granted to the next holder."""
    known = {hold.token: hold for hold in holds}
    wrong = []
    for call in calls:
        hold = (
            known.get(call.about.get("token", 0)) if call.op in ("release", "extend") and call.result == "ok" else None
        )
        if hold is None:
            continue
        for later in holds:
            if later.slot == hold.slot and later.token > hold.token and later.received_at < call.began:
                wrong.append(
                    f"slot {hold.slot} of {hold.name!r}: {call.op} of token {hold.token} at {call.began:.4f} "
                    f"succeeded after {later.process} received token {later.token} at {later.received_at:.4f} (I4)"
                )
                break
    return wrong


def _earliest_unseen_grant(calls: Iterable[Call], name: str) -> float:
    """Return the earliest time at which the name could be held by a grant that no client received.

    Any acquire that did not definitely fail can leave such a grant, because the client discards a reply that arrives
    too late and sends the request again.
    """
    return min(
        (call.began for call in calls if call.op == "acquire" and name in call.names and call.result != "fail"),
        default=inf,
    )


def linear(
    name: str, holds: Sequence[Hold], reads: Sequence[Call], unknown_from: float, restores: Sequence[float] = ()
) -> list[str]:
    """Check that consistent reads are linearizable: each slot had the reported holder at some point during the read.

    A restore ends all leases. Their holders only find out at their next renewal, and until then reads show no holder
    and nothing is granted.
    """
    wrong = []
    by_slot: dict[int, dict[int, Hold]] = {}
    for hold in holds:
        by_slot.setdefault(hold.slot, {})[hold.token] = hold
    seen: dict[tuple[int, int], list[Call]] = {}
    for read in reads:
        for slot, token in read.found["slots"]:
            seen.setdefault((slot, token), []).append(read)
            if token not in by_slot.setdefault(slot, {}):
                # The token was granted, but no client received it.
                by_slot[slot][token] = Hold(name, slot, token, "?", unknown_from, inf)
    for slot, known in by_slot.items():
        wrong += _one_slot(name, slot, [known[token] for token in sorted(known)], seen, reads, restores)
    return wrong


def _one_slot(
    name: str,
    slot: int,
    holds: Sequence[Hold],
    seen: dict[tuple[int, int], list[Call]],
    reads: Sequence[Call],
    restores: Sequence[float],
) -> list[str]:
    wrong = []
    now = -inf
    for hold in holds:
        mine = seen.get((slot, hold.token), [])
        granted_by = min([hold.received_at, *(read.ended for read in mine)])
        granted = max(now, hold.asked)
        if granted > granted_by:
            wrong.append(
                f"slot {slot} of {name!r}: token {hold.token} was seen at {granted_by:.4f}, "
                f"before its earliest possible grant at {granted:.4f}"
            )
        over = max([granted, hold.held_at, *(read.began for read in mine)])
        if over > hold.over_at:
            wrong.append(
                f"slot {slot} of {name!r}: token {hold.token} was seen at {over:.4f}, "
                f"after its end at {hold.over_at:.4f}"
            )
        for read in reads:
            if (
                read.began > granted_by
                and read.ended < over
                and not any(hold.asked <= at <= read.ended for at in restores)
                and [slot, hold.token] not in [list(pair) for pair in read.found["slots"]]
            ):
                wrong.append(
                    f"slot {slot} of {name!r}: the read from {read.began:.4f} to {read.ended:.4f} saw "
                    f"{read.found['slots']}, but token {hold.token} was held "
                    f"from {granted_by:.4f} to {over:.4f}"
                )
        now = over
    return wrong


def refusals(name: str, holds: Sequence[Hold], calls: Iterable[Call]) -> list[str]:
    """Check that every refusal has a possible reason: another client held the lease or was waiting for it."""
    asking = [call for call in calls if call.op == "acquire" and name in call.names]
    endless = [hold.asked for hold in holds if hold.over_at == inf]
    first_endless = min(endless, default=inf)
    wrong = []
    for call in asking:
        if call.result != "no" or len(call.names) > 1 or call.ended >= first_endless:
            continue
        occupied = any(hold.asked <= call.ended and hold.over_at >= call.began for hold in holds)
        others = any(
            other is not call
            and other.began <= call.ended
            and (other.ended >= call.began or other.result in ("unknown", "fail"))
            for other in asking
        )
        if not occupied and not others:
            when = f"between {call.began:.4f} and {call.ended:.4f}"
            wrong.append(f"{call.process} was refused {name!r} {when}, but no other client held or requested it")
    return wrong
