"""Mistakes of operators, none of which may lose data or lead to the recovery of a group that is alive."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.client.link.direct import call_node
from tenure.cluster.config import REPLACE_AFTER_S
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.replica.drain import DRAIN_TIMEOUT_MIN_S
from tenure.health.check import find_problems
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError, UsageError
from tests.simulation.group.clients import Client
from tests.simulation.group.machine import Machine
from tests.simulation.group.recovery import recover
from tests.simulation.group.sequences import evict_together, form, goes_on, reboot_at_new_addresses, stays_unready
from tests.simulation.group.world import World
from tests.simulation.virtual.network import OWN_NAME_IP

OTHER_SECRET = Secrets.of("the secret of another release")


def _problem(machine: Machine) -> str:
    assert machine.replica is not None
    return str(machine.replica.problem())


async def _restart(machine: Machine, **settings: Any) -> None:
    await machine.close()
    machine.config = replace(machine.config, **settings)
    machine.start()


async def _roll_out(world: World, **settings: Any) -> None:
    """Restart each machine with its disk as soon as the previous one is ready, as a StatefulSet does."""

    async def restart(machine: Machine) -> None:
        await _restart(machine, **settings)
        await world.expect("the rollout continues", lambda: machine.is_rollout_ready, REPLACE_AFTER_S + 15.0)

    for machine in world.machines:
        await restart(machine)


async def _stops_the_rollout(world: World, machine: Machine, reason: str) -> None:
    is_ready = await world.reaches(lambda: machine.is_rollout_ready, REPLACE_AFTER_S + 8.0)
    world.require(not is_ready, "a replica that its group cannot use was ready for the rollout")
    world.require(reason in _problem(machine), "the replica does not say why it waits")
    await goes_on(world)


async def secret_is_replaced_in_one_step(world: World) -> None:
    await form(world)
    first = world.machines[0]
    await _restart(first, secrets=OTHER_SECRET)
    await world.sleep(3.0)
    operator = Client(world, "operator", "admin", OTHER_SECRET)
    world.clients.append(operator)
    (found,) = await find_problems(operator.aio)
    for advice in (_problem(first), found.message):
        world.require("secret" in advice and "recover" not in advice, f"the advice is wrong: {advice}")
    with pytest.raises(AuthenticationError, match="secret"):
        await recover(world, first)
    await _restart(first, secrets=world.config.secrets)
    await world.settle()
    await goes_on(world)


async def stranger_has_the_address_of_a_lost_voter(world: World) -> None:
    await form(world)
    survivor, *lost = world.machines
    for machine in lost:
        world.destroy(machine)
    stranger = world.add(lost[0].host.name, secrets=OTHER_SECRET)
    await world.sleep(2.0)
    with pytest.raises(AuthenticationError, match=f"--ignore {stranger.address}"):
        await recover(world, survivor)
    await recover(world, survivor, ignored=[stranger.address])
    world.destroy(stranger)
    await goes_on(world)


async def stranger_gets_an_address_before_the_group_forms(world: World) -> None:
    world.add()
    gone = world.add()
    await world.sleep(2.0)
    world.destroy(gone)
    stranger = world.add(gone.host.name, secrets=OTHER_SECRET)
    world.answer = lambda asker: [name for name in world.names() if name != stranger.host.name]
    for _ in range(world.config.voters - 1):
        world.add()
    await world.expect("a group forms", world.leader, 10.0)


async def rollback_to_a_release_without_tenure_and_forward(world: World) -> None:
    await form(world)
    *others, last = world.machines
    for machine in others:
        await machine.close()
    await world.admin.aio.records.put("last", b"", timeout=10.0)
    await last.close()
    await _roll_out(world)
    await world.settle()
    world.require(await world.admin.aio.records.get("last", timeout=10.0), "the last voter's record is lost")


async def release_with_another_port_is_rolled_back(world: World) -> None:
    await form(world)
    world.spawn(world.clients[0].work(pause_s=10.0))
    await _roll_out(world, listen=Address.parse("0.0.0.0:7102"), discover=(Address.parse("shop:7102"),))
    await _roll_out(world, listen=world.config.listen, discover=world.config.discover)
    await world.settle(60.0)
    world.checks.check_records(*world.nodes([world.leading_machine()]))
    await goes_on(world)


async def recovery_reaches_a_replica_that_is_in_its_group(world: World) -> None:
    """The command checks the replicas first, but the majority may return after it has looked."""
    await form(world)
    survivor, *lost = world.machines
    connector = TcpConnector([], survivor.config.secrets)
    ask = partial(call_node, world.admin.host.env(), connector, "admin", "operator", survivor.address, 3.0)
    status, *_ = await ask(Op.LEAVE)
    world.require(status == Status.REFUSED, "a replica left a group that has a quorum")
    for machine in lost:
        machine.crash()
    await world.sleep(3.0)
    status, *_ = await ask(Op.RECOVER, 0, False, b"", False)
    world.require(status == Status.REFUSED, "a replica started a new group before it had left the old one")
    for machine in lost:
        machine.start()
    await goes_on(world)


async def release_with_another_secret_is_rolled_back(world: World) -> None:
    await form(world)
    world.spawn(world.clients[0].work(pause_s=10.0))
    await _restart(world.machines[0], secrets=OTHER_SECRET)
    await _stops_the_rollout(world, world.machines[0], "secret")
    await _roll_out(world, secrets=world.config.secrets)
    await world.settle(60.0)
    world.checks.check_records(*world.nodes([world.leading_machine()]))
    await goes_on(world)


async def old_voters_return_while_discovery_is_slow(world: World) -> None:
    await form(world)
    _, *returning = world.machines
    for machine in returning:
        world.destroy(machine)
    await recover(world)
    world.network.lookup_s = 1.8
    world.machines += returning
    for machine in returning:
        machine.start()
    has_led = await world.reaches(lambda: any(node.raft.is_leader for node in world.nodes(returning)), 3.0)
    world.require(not has_led, "the old group elected a leader beside its successor")
    await world.settle()


async def voters_restart_while_discovery_fails(world: World) -> None:
    def fail(asker: object) -> list[str]:
        raise OSError("the DNS server does not respond")

    await form(world)
    world.answer = fail
    for machine in world.machines:
        machine.crash()
        machine.start()
    await goes_on(world)


async def scale_to_two_and_reboot_at_new_addresses(world: World) -> None:
    await form(world)
    await evict_together(world, world.rng.sample(world.machines, 1))
    await world.sleep(REPLACE_AFTER_S + 2.0)
    reboot_at_new_addresses(world)
    await goes_on(world)


async def _returns_after_another_failed(world: World, away: Machine) -> None:
    await world.sleep(REPLACE_AFTER_S + 4.0)
    world.rng.choice([each for each in world.machines if each is not away]).crash()
    await world.sleep(3.0)
    away.start()
    await goes_on(world)


async def crashed_voter_returns_after_another_failed(world: World) -> None:
    """As under Compose, discovery lists only the replicas that run."""
    await form(world)
    world.answer = lambda asker: [each.host.name for each in world.machines if each.is_running]
    world.machines[0].crash()
    await _returns_after_another_failed(world, world.machines[0])


async def stopped_voter_returns_after_another_failed(world: World) -> None:
    await form(world)
    await world.machines[0].close()
    await _returns_after_another_failed(world, world.machines[0])


async def scale_to_one_with_the_shortest_drain_timeout(world: World) -> None:
    world.drain_s = DRAIN_TIMEOUT_MIN_S
    await form(world, world.rng.choice(["xyz", "xxyyz"]))
    await evict_together(world, world.rng.sample(world.machines, len(world.machines) - 1))
    await goes_on(world)


async def newcomer_cannot_be_called(world: World) -> None:
    await form(world)
    new = world.add()
    world.network.absent.add(new.host.name)
    await stays_unready(world, new, "nobody could call it")
    world.require(f"cannot connect to {new.address}" in _problem(new), "the replica does not say why it waits")
    world.network.absent.clear()
    await world.settle()


async def restarted_voter_cannot_be_called(world: World) -> None:
    await form(world)
    first = world.machines[0]
    await first.close()
    world.network.absent.add(first.host.name)
    first.start()
    await _stops_the_rollout(world, first, f"cannot connect to {first.address}")
    world.network.absent.clear()
    await world.settle()


async def hosts_file_maps_own_name_to_loopback(world: World) -> None:
    names = "abcde"[: world.config.voters]
    world.network.resolve = lambda asker, name: [OWN_NAME_IP if name == asker.name else name]
    for name in names:
        world.add(name, discover=tuple(Address(each, 7101) for each in names))
    await world.settle()


async def directory_of_a_spare_is_left_over(world: World) -> None:
    await form(world, spares=1)
    (leftover,) = world.spares()
    for machine in list(world.machines):
        world.destroy(machine)
    world.checks.groups_allowed = 1
    for _ in range(3):
        world.add()
    await world.settle()
    world.network.lookup_s = 1.8
    world.machines.append(leftover)
    leftover.start()
    is_reported = await world.reaches(lambda: any(each.sees_second_group for each in world.machines), 6.0)
    world.require(not is_reported, "a directory without a log counts as a second group")
    await world.settle()


async def unused_directory_is_in_the_image(world: World) -> None:
    original = world.add()
    await world.sleep(1.0)
    world.destroy(original)
    for _ in range(world.config.voters):
        copy = world.add(start=False)
        for name, data in original.drive.files().items():
            copy.drive.set_file(name, data)
        copy.start()
    await world.settle()


async def voter_is_removed_by_command(world: World) -> None:
    await form(world, spares=1)
    with pytest.raises(UsageError, match="stop the replica"):
        await world.admin.aio.members.remove(world.voters()[0].address)
    await world.sleep(3.0)
    world.require(len(world.checks.history) == 1, "the members changed")
