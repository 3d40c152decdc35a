"""Each replica gets a new process well within ``replace_after``, as with gunicorn's ``--max-requests``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import Mock, patch

from tenure.cluster.config import REPLACE_AFTER_S
from tenure.cluster.replica.readiness import REPORT_WAITING_S
from tenure.health.backend import MISSING_MARGIN_S
from tenure.health.check import find_problems
from tests.simulation.group import platform
from tests.simulation.group.machine import Machine
from tests.simulation.group.sequences import form, goes_on
from tests.simulation.group.world import World

LIFETIME_S = 16.0
SLACK_S = 10.0


@contextmanager
def recycled_workers(world: World) -> Iterator[None]:
    """Recycle the replicas in the background, together or at times of their own. Ephemeral ones would lose data."""
    spread_s = world.rng.choice([0.0, 2.0, LIFETIME_S / 2])

    async def keep_recycling() -> None:
        await world.sleep(0.0, LIFETIME_S)
        while True:
            for machine in world.machines:
                if not machine.config.ephemeral:
                    world.loop.call_later(world.rng.uniform(0.0, spread_s), recycle, machine)
            await world.sleep(LIFETIME_S)

    def recycle(machine: Machine) -> None:
        if not task.done():
            world.spawn(machine.recycle())

    task = world.spawn(keep_recycling())
    try:
        yield
    finally:
        task.cancel()


def _has_warned(logger: Mock, event: str) -> bool:
    return any(call.args[0].startswith(event) for call in logger.warning.call_args_list)


async def random_operations(world: World) -> None:
    with recycled_workers(world):
        await platform.random_operations(world)


async def dead_voter(world: World) -> None:
    """A spare replaces the voter. Without one, the log and the health check report it."""
    await form(world, spares=world.rng.randint(0, 2))
    world.start_clients()
    with recycled_workers(world), patch("tenure.cluster.replica.history.logger") as logger:
        await world.sleep(0.0, LIFETIME_S)
        dead = world.rng.choice(world.voters())
        world.destroy(dead)
        if not world.spares():
            await world.sleep(REPLACE_AFTER_S + MISSING_MARGIN_S + SLACK_S)
            kinds = {(each.kind, each.subject) for each in await find_problems(world.admin.aio)}
            world.require(("voter_missing", dead.address) in kinds, f"the health check only reports {kinds}")
            world.require(_has_warned(logger, "group.member_missing"), "no leader has logged the missing voter")
            world.add()
        within_s = REPLACE_AFTER_S + SLACK_S
        await world.expect("the voter is replaced", lambda: dead.address not in world.checks.committed.names, within_s)
    await world.sleep(2.0)
    await world.finish()


async def voter_waits_for_its_stopped_group(world: World) -> None:
    """The first pod of a StatefulSet must become ready and say why it waits, because the others start after it."""
    await form(world)
    first, *others = world.machines
    for machine in world.machines:
        machine.crash()
    first.start()
    with recycled_workers(world), patch("tenure.cluster.replica.readiness.logger") as logger:
        await world.sleep(min(REPLACE_AFTER_S, REPORT_WAITING_S) - 1.0)
        world.require(not first.is_rollout_ready, "the replica was ready too early")
        world.require(not _has_warned(logger, "replica.waiting"), "the replica warned too early")
        await world.expect("the rollout continues", lambda: first.is_rollout_ready, SLACK_S)
        await world.expect("the wait is a warning", lambda: _has_warned(logger, "replica.waiting"), SLACK_S)
    for machine in others:
        machine.start()
    await goes_on(world)
