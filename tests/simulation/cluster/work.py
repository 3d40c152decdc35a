"""The client workloads. Further workloads live in ``work_*`` modules and are registered in ``WORK`` or ``WORKS``."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from tests.simulation.cluster import work_deaths, work_electors, work_impatient, work_records
from tests.simulation.cluster.kinds import Work

if TYPE_CHECKING:
    from tests.simulation.cluster.worker import Worker

NAMES = ("nightly", "report", "poll")
SLOTS = "slots"


async def read(worker: Worker) -> None:
    await worker.read(worker.rng.choice((*NAMES, SLOTS)))


async def contend(worker: Worker) -> None:
    """Try to acquire one lease, a slot in a leader group, or two leases together, and hold whatever is granted."""
    rng = worker.rng
    slots = rng.random() < 0.2
    lease_s = rng.choice([0.3, 0.8, 2.0])
    arguments: dict[str, Any] = {
        "lease_time": lease_s,
        "wait_time": rng.choice([0.0, 0.0, 0.2, 3.0, 9.0]),
        "auto_extend": rng.random() < 0.4,
        "timeout": 2.0,
    }
    if slots:
        arguments["max_leaders"] = rng.choice([2, 2, 3])
    if rng.random() < 0.1:
        arguments["min_lease_time"] = lease_s / 2
    names = [SLOTS] if slots else [rng.choice(NAMES)]
    if not slots and rng.random() < 0.1:
        names = list(NAMES[:2])
    leases = await worker.acquire(names, arguments)
    for lease in leases:
        worker.world.observer.acknowledged(lease.name, lease.token)
    if leases:
        await asyncio.gather(*(hold(worker, lease, arguments) for lease in leases))


async def hold(worker: Worker, lease: Any, arguments: dict[str, Any]) -> None:
    rng, lease_s = worker.rng, arguments["lease_time"]
    for _ in range(rng.randint(1, 4)):
        await asyncio.sleep(rng.expovariate(1 / (lease_s / 3)))
        await worker.host.awake()
        if not worker.check_lease(lease):
            break
        if rng.random() < 0.3:
            await worker.extend(lease, rng.choice([None, lease_s / 3 + 0.1, lease_s * 2]))
    if rng.random() < 0.2:
        # Simulate a job that overruns, so that the lease expires unless it is renewed automatically.
        await asyncio.sleep(lease_s)
        await worker.host.awake()
        worker.check_lease(lease)
    await worker.release(lease, arguments)


WORK: tuple[Work, ...] = (
    Work("contend", 0.9, contend),
    Work("read", 0.1, read),
    *work_records.WORK,
)
WORKS: dict[str, tuple[Work, ...]] = {
    "all": WORK,
    "records": work_records.WORK,
    "electors": work_electors.WORK,
    "impatient": work_impatient.WORK,
    "deaths": work_deaths.WORK,
}
"""The workloads by name. ``all`` is a mix, and the others each focus on a feature that the mix rarely exercises."""
