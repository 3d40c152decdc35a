"""Measures the traffic that each replica of a managed group causes."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from tenure.cluster.net import NodeNetwork
from tests.simulation.group.run import simulated
from tests.simulation.group.world import World
from tests.simulation.virtual.network import Pipe

GROWTH_MAX = 1.5
WINDOW_S = 5.0
"""Long enough for every periodic task of a spare, and for all spares to find a new leader."""


class Meter:
    """Counts the traffic from and to spares, overall and at the leader."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.costs: dict[str, float] = {}

    async def measure(self, phase: str, spares: set[str], during: Awaitable[object]) -> None:
        counts: Counter[tuple[str, str]] = Counter()
        send, create = Pipe.send, Pipe.__init__

        def count(pipe: Pipe, unit: str, amount: float) -> None:
            if (ends := {pipe.source.name, pipe.target.name}) & spares:
                counts.update({(unit, name): amount for name in ("all", *ends)})

        def sending(pipe: Pipe, data: bytes | None) -> None:
            count(pipe, "messages", 1)
            count(pipe, "bytes", len(data or b""))
            send(pipe, data)

        def creating(pipe: Pipe, *arguments: Any) -> None:
            create(pipe, *arguments)
            count(pipe, "connections", 0.5)

        with patch.object(Pipe, "send", sending), patch.object(Pipe, "__init__", creating):
            await during
        leader = self._world.leader()
        assert leader is not None
        for unit in ("messages", "bytes", "connections"):
            for where, name in (("overall", "all"), ("at the leader", leader.address.partition(":")[0])):
                self.costs[f"{phase}: {unit} {where}"] = counts[unit, name] / len(spares)


async def _costs(world: World, count: int) -> dict[str, float]:
    world.config, world.target = replace(world.config, voters=3, replace_after_s=30.0), {3}
    await world.form(spares=0)
    meter = Meter(world)
    machines = [world.add(start=False) for _ in range(count)]
    spares = {machine.host.name for machine in machines}

    async def start_together() -> None:
        for machine in machines:
            world.loop.call_later(world.rng.random(), machine.start)
        await world.expect("all are ready", lambda: all(machine.is_ready for machine in machines), WINDOW_S)

    await meter.measure("all start within a second", spares, start_together())
    await meter.measure("steady state", spares, world.sleep(WINDOW_S))
    new = {world.add().host.name for _ in range(10)}
    await meter.measure("a start", new, world.sleep(0.5))
    world.leading_machine().crash()
    await meter.measure("leader change", spares, world.sleep(WINDOW_S))
    assert all(machine.replica is not None and machine.replica.view is not None for machine in machines)
    return meter.costs


def costs_per_spare(count: int) -> dict[str, float]:
    with simulated(random.Random(0)) as world:
        return world.loop.run_until_complete(_costs(world, count))


def check_cost_per_spare(few: int, many: int) -> None:
    small, large = costs_per_spare(few), costs_per_spare(many)
    assert not {name: (small[name], cost) for name, cost in large.items() if cost > GROWTH_MAX * small[name]}


def handshakes(count: int, idle_s: float = 0.0) -> tuple[int, int]:
    """Return how many connections nodes accept until all are ready, and how many in the time after that."""

    async def start_together(world: World) -> None:
        world.config = replace(world.config, voters=3, replace_after_s=30.0)
        for _ in range(count):
            world.loop.call_later(world.rng.random(), world.add(start=False).start)
        await world.expect("all are ready", lambda: all(machine.is_ready for machine in world.machines), 60.0)

    accept = NodeNetwork._on_incoming_connection
    with (
        simulated(random.Random(0)) as world,
        patch.object(NodeNetwork, "_on_incoming_connection", autospec=True, side_effect=accept) as accepted,
    ):
        world.loop.run_until_complete(start_together(world))
        to_form = accepted.call_count
        world.loop.run_until_complete(world.sleep(idle_s))
        return to_form, accepted.call_count - to_form


def check_cost_of_forming(few: int, many: int) -> None:
    assert handshakes(many)[0] / many <= GROWTH_MAX * handshakes(few)[0] / few
