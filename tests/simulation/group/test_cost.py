"""The traffic that one replica causes does not grow with the number of replicas."""

from __future__ import annotations

import random
from dataclasses import replace
from unittest.mock import patch

import pytest

from tenure.cluster.client.link.direct import KeptLinks
from tenure.cluster.group.forming import ASK_ALL_UP_TO, PollResult, first_in_line
from tenure.cluster.net import NodeNetwork
from tenure.cluster.replica import finder
from tests.simulation.group.costs import (
    WINDOW_S,
    check_cost_of_forming,
    check_cost_per_spare,
    handshakes,
)
from tests.simulation.group.run import simulated
from tests.simulation.group.world import World


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("few", "many"), [(20, 60)])
def test_cost_per_spare_is_constant(few: int, many: int) -> None:
    check_cost_per_spare(few, many)


@pytest.mark.shows("N36")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("few", "many"), [(20, 60)])
def test_cost_of_forming_grows_in_proportion(few: int, many: int) -> None:
    check_cost_of_forming(few, many)


@pytest.mark.shows("O33")
@pytest.mark.parametrize("count", [12, ASK_ALL_UP_TO + 4])
def test_replicas_need_few_handshakes(count: int) -> None:
    """With TLS, a handshake takes about 10 ms of CPU time, which is more than all else in a second of idling."""
    to_form, in_a_minute = handshakes(count, 60.0)
    assert to_form / count <= 25
    assert in_a_minute / count <= 18


@pytest.mark.campaign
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
        call_back = finder.ReplicaFinder.why_unreachable
        with patch.object(finder.ReplicaFinder, "why_unreachable", autospec=True, side_effect=call_back) as called:
            spare = world.add()
            await world.expect("the spare is ready", lambda: spare.is_ready, WINDOW_S)
        return called.call_count

    with simulated(random.Random(0)) as world:
        assert world.loop.run_until_complete(add_spare(world)) == 1


def while_bootstrap_nodes_hang() -> tuple[int, list[float]]:
    """Return how many connections the other replicas attempt, and the latest pause of each."""

    async def wait_for_bootstrap_nodes(world: World) -> list[float]:
        machines = [world.add(start=False) for _ in range(ASK_ALL_UP_TO + 1)]
        bootstrap_nodes = first_in_line(PollResult([each.address for each in machines], {}, {}), world.config.voters)
        for machine in machines:
            if machine.address in bootstrap_nodes:
                world.network.absent.add(machine.host.name)
            else:
                machine.start()
        await world.sleep(30.0)
        return [machine.replica._finder.back_off_s for machine in machines if machine.replica is not None]

    with simulated(random.Random(0)) as world, patch.object(world.network, "dial", wraps=world.network.dial) as dial:
        pauses = world.loop.run_until_complete(wait_for_bootstrap_nodes(world))
        return dial.call_count, pauses


@pytest.mark.shows("N36")
def test_many_replicas_ask_slow_bootstrap_nodes_less_often_and_at_different_times() -> None:
    with patch.object(finder, "BACK_OFF_MAX_S", 0.0):
        without_pauses, _ = while_bootstrap_nodes_hang()
    attempts, pauses = while_bootstrap_nodes_hang()
    assert 0 < attempts < without_pauses / 2
    assert len(set(pauses)) == len(pauses) > 1
