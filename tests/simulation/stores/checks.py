"""The safety checks of the store simulation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tenure.stores.rules.bodies import NameBody
from tests.simulation.history import checker
from tests.simulation.history.calls import read_calls, read_holds
from tests.simulation.history.record_checker import check_records
from tests.simulation.stores.processes import NAMES, unique

if TYPE_CHECKING:
    from tests.simulation.stores.world import World


def check_write(world: World, name: str, before: NameBody, body: NameBody) -> None:
    holders = {unique(name, each.token): each.slot for each in body.holders}
    live = {unique(name, each.token) for each in body.holders if not each.ended}
    for token in {unique(name, each.token) for each in before.holders} - live:
        world.ended.setdefault(token, world.now)
    for each in body.holders:
        if (token := unique(name, each.token)) not in world.listed:
            world.listed[token], world.entries[token] = world.now, each
            for former in (world.entries[unique(of, other)] for of, other in world.transactions if of == name):
                if former.slot == each.slot or 1 in (former.max_leaders, each.max_leaders):
                    world.safety_violations.append(
                        f"at {world.now:.4f} {name!r} was granted during a transaction of {former.token}"
                    )
    for revocation in body.revocations.keys() - before.revocations.keys():
        for token in (unique(name, each) for each in body.revocations[revocation]):
            world.revoked.add(token)
            if world.force:
                world.forced.setdefault(token, world.now)
    slots = [slot for token, slot in holders.items() if token in world.delivered_at]
    if len(slots) > len(set(slots)):
        world.safety_violations.append(f"at {world.now:.4f} the store confirmed two holders of one slot: {holders}")


def check_history(world: World) -> list[str]:
    events = world.history.events
    calls, safety_violations = read_calls(events), world.safety_violations
    for name in NAMES:
        holds, twice = read_holds({number: call for number, call in calls.items() if call.names == [name]}, events)
        ordered = [holds[token] for token in sorted(holds)]
        for hold in ordered:
            hold.held_at = min(hold.held_at, world.forced.get(hold.token, hold.held_at))
        safety_violations += (
            twice + checker.tokens_increase(ordered) + checker.exclusive(ordered) + checker.deadlines_hold(ordered)
        )
    if world.fault != "lost writes":
        # The holders of a group may write one record in any order of their tokens.
        safety_violations += check_records(call for call in calls.values() if call.names[0].startswith("one/"))
        for at, name, token in world.landed:
            if at > world.ended.get(token, at) and any(
                each == name
                and delivered_at < at
                and world.listed.get(successor, 0) >= world.ended[token]
                and successor != token
                for successor, (each, delivered_at) in world.delivered_at.items()
            ):
                safety_violations.append(
                    f"a write under token {token} landed at {at:.4f}, after its successor had begun"
                )
    return safety_violations
