"""The traffic that one replica causes does not grow with the number of replicas."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from tenure.cluster.client.link.direct import KeptLinks
from tenure.cluster.group.forming import ASK_ALL_UP_TO, Survey, first_in_line
from tenure.cluster.net import NodeNetwork
from tenure.cluster.replica import scout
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


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("few", "many"), [(20, 60)])
def test_cost_per_spare_is_constant(few: int, many: int) -> None:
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


@pytest.mark.shows("N36")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("few", "many"), [(20, 60)])
def test_cost_of_forming_grows_in_proportion(few: int, many: int) -> None:
    assert handshakes(many)[0] / many <= GROWTH_MAX * handshakes(few)[0] / few


@pytest.mark.shows("O33")
@pytest.mark.parametrize("count", [12, ASK_ALL_UP_TO + 4])
def test_replicas_need_few_handshakes(count: int) -> None:
    """With TLS, a handshake takes about 10 ms of CPU time, which is more than all else in a second of idling."""
    to_form, in_a_minute = handshakes(count, 60.0)
    assert to_form / count <= 25
    assert in_a_minute / count <= 18


def test_many_replicas_without_a_leader_cause_little_work() -> None:
    """Otherwise a leader that was lost for lack of CPU time is lost again and again."""
    count = 3 * ASK_ALL_UP_TO
    outage_s = 20.0

    async def lose_majority(world: World) -> str:
        world.config, world.target = replace(world.config, voters=3, replace_after_s=30.0), {3}
        await world.form(spares=count - 3)
        survivor, *others = (each for each in world.machines if each.replica is not None and each.replica.meta.joined)
        for machine in others:
            machine.crash()
        await world.sleep(WINDOW_S)
        return survivor.address

    accept, call = NodeNetwork._on_incoming_connection, KeptLinks.call_node
    with (
        simulated(random.Random(0)) as world,
        patch.object(NodeNetwork, "_on_incoming_connection", autospec=True, side_effect=accept) as accepted,
    ):
        survivor = world.loop.run_until_complete(lose_majority(world))
        accepted.reset_mock()
        with patch.object(KeptLinks, "call_node", autospec=True, side_effect=call) as asked:
            world.loop.run_until_complete(world.sleep(outage_s))
    assert 0 < accepted.call_count / count / outage_s <= 0.4
    assert 0 < sum(survivor in each.args[:5] for each in asked.call_args_list) / outage_s <= count


def test_leader_calls_a_new_replica_back_once() -> None:
    async def add_spare(world: World) -> int:
        await world.form(spares=0)
        call_back = scout.Scout.why_unreachable
        with patch.object(scout.Scout, "why_unreachable", autospec=True, side_effect=call_back) as called:
            spare = world.add()
            await world.expect("the spare is ready", lambda: spare.is_ready, WINDOW_S)
        return called.call_count

    with simulated(random.Random(0)) as world:
        assert world.loop.run_until_complete(add_spare(world)) == 1


def while_founders_hang() -> tuple[int, list[float]]:
    """Return how many connections the other replicas attempt, and the latest pause of each."""

    async def wait_for_founders(world: World) -> list[float]:
        machines = [world.add(start=False) for _ in range(ASK_ALL_UP_TO + 1)]
        founders = first_in_line(Survey([each.address for each in machines], {}, {}), world.config.voters)
        for machine in machines:
            if machine.address in founders:
                world.network.absent.add(machine.host.name)
            else:
                machine.start()
        await world.sleep(30.0)
        return [machine.replica._scout.back_off_s for machine in machines if machine.replica is not None]

    with simulated(random.Random(0)) as world, patch.object(world.network, "dial", wraps=world.network.dial) as dial:
        pauses = world.loop.run_until_complete(wait_for_founders(world))
        return dial.call_count, pauses


@pytest.mark.shows("N36")
def test_many_replicas_ask_slow_founders_less_often_and_at_different_times() -> None:
    with patch.object(scout, "BACK_OFF_MAX_S", 0.0):
        without_pauses, _ = while_founders_hang()
    attempts, pauses = while_founders_hang()
    assert 0 < attempts < without_pauses / 2
    assert len(set(pauses)) == len(pauses) > 1
