"""What can happen in a year. Each event is a task of its own, so they overlap."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from tests.simulation.billing.checks import RETENTION_S
from tests.simulation.billing.programs import Program
from tests.simulation.billing.shop import DAY, HOUR, TRANSFER
from tests.simulation.jobs.backends import SimulatedStore

if TYPE_CHECKING:
    from tests.simulation.billing.world import World

RAFT_RECORDS = 240
PEAK_INVOICES = 30
PEAK_NIGHTS = 5


def _duration(world: World, longest: float) -> float:
    return world.random.uniform(0.3, 1) * world.random.choice((60, HOUR, DAY, longest))


async def declined_card(world: World) -> None:
    invoice = world.shop.issue()
    invoice.declined = True
    await asyncio.sleep(world.random.uniform(0, 70 if world.program.monthly else 12) * DAY)
    world.shop.note("card replaced", invoice.id)
    invoice.declined = False
    invoice.payable_since = world.timeline.now


async def returned_payment(world: World) -> None:
    now = world.timeline.now
    by_card = [each for each in world.shop.invoices.values() if each.paid and each.payment != TRANSFER]
    if recent := [each for each in by_card if DAY < now - each.charged_at < 45 * DAY]:
        invoice = world.random.choice(recent)
        world.shop.note("payment returned", invoice.id)
        invoice.attempts[-1].outcome = "returned"
        invoice.payment = None
        invoice.paid = False
        invoice.payable_since = now


async def transfer(world: World) -> None:
    """Pay an invoice by bank transfer, but not during its charge, which is a documented limit."""
    await asyncio.sleep(world.random.uniform(0, 2 * HOUR))
    if waiting := [each for each in world.shop.outstanding() if each.read_at < world.timeline.now - 1]:
        invoice = world.random.choice(waiting)
        world.shop.note("paid by transfer", invoice.id)
        invoice.payment = TRANSFER
        invoice.paid = True


async def service_outage(world: World) -> None:
    with world.condition("service down"):
        await asyncio.sleep(_duration(world, 2 * DAY))


async def database_outage(world: World) -> None:
    with world.condition("database down"):
        await asyncio.sleep(_duration(world, 2 * DAY))


async def backend_outage(world: World) -> None:
    world.server.crash(down_s := world.random.uniform(1, 60))
    await world.backend_returns(down_s)


async def worker_outage(world: World) -> None:
    with world.condition("workers down"):
        await kill(world)
        await asyncio.sleep(_duration(world, 40 * DAY if world.program.monthly else 12 * DAY))
    await world.replace_worker()


async def pause(world: World) -> None:
    with world.condition("pause"):
        await world.operator.give(world.operator.pause_or_resume)
        await asyncio.sleep(_duration(world, 40 * DAY if world.program.monthly else 12 * DAY))
    await world.operator.give(world.operator.pause_or_resume)


async def deployment(world: World) -> None:
    old = world.worker
    old.shut_down()
    while not old.process.dead:
        await asyncio.sleep(1)
    await world.replace_worker()


async def kill(world: World) -> None:
    world.judge.disturbed("kill")
    world.worker.process.kill()
    await world.replace_worker()


async def failover(world: World) -> None:
    await _lose_writes(world, world.random.choice((0.05, 1.0, 60.0, HOUR)))


async def restore(world: World) -> None:
    await _lose_writes(world, min(world.random.uniform(0.5, 3) * DAY, world.timeline.now - HOUR))


async def lost_extra_run(world: World) -> None:
    """Bill a new invoice by hand, just before a failover. The operator does not start that run again."""
    world.shop.issue()
    await world.patiently(world.operator.run_now)
    world.worker.wake()
    await asyncio.sleep(30)
    await _lose_writes(world, 60.0)


async def _lose_writes(world: World, lost_s: float) -> None:
    loser = world.random.choice(("tenure", "shop", "both", "both")) if world.program.whole_life else "tenure"
    if loser != "tenure":
        world.shop.lose_writes(world.timeline.now - lost_s)
    if loser != "shop" and isinstance(world.server, SimulatedStore):
        world.shop.note("writes lost", lost_s)
        world.judge.failed_over(world.timeline.now - lost_s)
        world.operator.failed_over(world.timeline.now - lost_s)
        world.server.lose_writes(lost_s, down_s := world.random.uniform(1, 20))
        if lost_s > HOUR or world.random.random() < 0.3:
            world.spawn(kill(world))
        await world.backend_returns(down_s)


async def extra_run(world: World) -> None:
    await world.operator.give(world.operator.run_now)


async def peak(world: World) -> None:
    """Fill the job's share of a Raft group within a few nights."""
    shop = world.shop
    await asyncio.sleep(HOUR)
    with world.condition("peak"):
        for _ in range(PEAK_NIGHTS):
            for _ in range(PEAK_INVOICES - len(shop.outstanding())):
                shop.issue()
            await asyncio.sleep(DAY)
        calm_s = 0.0
        while calm_s < RETENTION_S + 3 * DAY:
            await asyncio.sleep(DAY)
            calm_s += DAY * (set(+shop.conditions) == {"peak"})


Event = Callable[["World"], Coroutine[Any, Any, None]]
# How often each event happens in an average year. Backfills follow from the times that these make the job skip.
EVENTS: dict[Event, int] = {
    service_outage: 2,
    database_outage: 1,
    backend_outage: 2,
    worker_outage: 3,
    pause: 3,
    deployment: 4,
    kill: 5,
    failover: 5,
    extra_run: 4,
}
LIFE_EVENTS: dict[Event, int] = {declined_card: 8, returned_payment: 5, transfer: 6, restore: 2, lost_extra_run: 2}


def rates_for(program: Program) -> dict[Event, int]:
    return EVENTS | LIFE_EVENTS if program.whole_life else EVENTS
