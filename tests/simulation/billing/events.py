"""What can happen in a year. Each event is a task of its own, so they overlap."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from tests.simulation.billing.checks import RETENTION_S
from tests.simulation.billing.shop import DAY, HOUR, KEY_MEMORY_MAX_S
from tests.simulation.jobs.backends import SimulatedStore

if TYPE_CHECKING:
    from tests.simulation.billing.world import World

RAFT_RECORDS = 240
PEAK_INVOICES = 30
PEAK_NIGHTS = 5


def _duration(world: World, longest: float) -> float:
    return world.random.uniform(0.3, 1) * world.random.choice((60, HOUR, DAY, longest))


async def declined_card(world: World) -> None:
    if not world.program.mails:
        invoice = world.shop.issue()
        invoice.declined = True
        await asyncio.sleep(world.random.uniform(0, 70 if world.program.monthly else 12) * DAY)
        world.shop.note("card replaced", invoice.id)
        invoice.declined = False
        invoice.payable_since = world.timeline.now


async def returned_payment(world: World) -> None:
    before = world.timeline.now - KEY_MEMORY_MAX_S
    if paid := [each for each in world.shop.invoices.values() if each.paid and each.charged_at < before]:
        invoice = world.random.choice(paid[-8:])
        await world.operator.until_finished(invoice)
        if invoice.payment is not None and invoice.charged_at < before:
            world.shop.note("payment returned", invoice.id)
            invoice.payment = None
            invoice.payable_since = math.inf
            await world.operator.give(partial(world.operator.bill_again, invoice))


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
    if isinstance(world.server, SimulatedStore):
        lost_s = world.random.choice((0.05, 1.0, 60.0, HOUR))
        world.shop.note("writes lost", lost_s)
        world.judge.disturbed("failover")
        world.operator.failed_over(world.timeline.now - lost_s)
        world.server.lose_writes(lost_s, down_s := world.random.uniform(1, 20))
        if world.random.random() < 0.3:
            world.spawn(kill(world))
        await world.backend_returns(down_s)


async def needless_rerun(world: World) -> None:
    await world.operator.give(world.operator.rerun_any)


async def extra_run(world: World) -> None:
    await world.operator.give(world.operator.run_now)


async def empty_query(world: World) -> None:
    loops = world.shop.empty_loops
    with world.condition("empty query"):
        await asyncio.sleep(DAY)
    while loops and not world.shop.conditions["empty query"]:
        id, due = next(iter(loops.items()))
        await world.operator.give(partial(world.operator.rerun, id, due))
        loops.pop(id, None)


async def peak(world: World) -> None:
    """Fill the job's share of a Raft group within a few nights. Any two of those loops would fit."""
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
    declined_card: 8,
    returned_payment: 5,
    service_outage: 2,
    database_outage: 1,
    backend_outage: 2,
    worker_outage: 3,
    pause: 3,
    deployment: 4,
    kill: 5,
    failover: 5,
    needless_rerun: 4,
    extra_run: 4,
    empty_query: 2,
}
