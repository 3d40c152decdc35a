"""A workload that writes records with a valid lease, an expired lease or none, and with or without a version check."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from tenure.runtime.errors import CoordinationError, FencedError, Indeterminate, Unavailable, VersionConflictError
from tests.simulation.cluster.kinds import Work

if TYPE_CHECKING:
    from tests.simulation.cluster.worker import Worker

LEDGER = "ledger"
"""The name of a single-holder lease, and the key of the record that is bound to it."""
SHARED = "shared"
"""The key of a record that is not bound to a lease."""
SCRATCH = "scratch"
"""The key of a record that is also deleted. It is left out of the history, because the checker has no deletes."""
TIMEOUT_S = 2.0


def _result(error: CoordinationError) -> str:
    if isinstance(error, FencedError):
        return "fenced"
    if isinstance(error, VersionConflictError):
        return "conflict"
    return "fail" if isinstance(error, Unavailable) else "unknown"


async def get(worker: Worker, key: str) -> int:
    """Read a record, add the read to the history, and return the version, or 0 if there is no record."""
    history = worker.world.history
    number = history.call(worker.name, "get", [key])
    try:
        record = await worker.coordinator.aio.records.get(key, timeout=TIMEOUT_S)
    except CoordinationError:
        history.returned(number, "fail")
        raise
    if record is None:
        history.returned(number, "ok", version=0, value="", token=0)
        return 0
    history.returned(number, "ok", version=record.version, value=record.value.decode(), token=record.token or 0)
    return record.version


async def put(worker: Worker, key: str, *, lease: Any = None, expected: int | None = None) -> None:
    """Write a unique value and add the write to the history. A fenced or conflicting write is not an error."""
    history, counts = worker.world.history, worker.world.counts
    token = lease.token if lease is not None else 0
    value = f"{worker.name}/{len(history.events)}"
    number = history.call(worker.name, "put", [key], value=value, token=token, expected=expected)
    try:
        record = await worker.coordinator.aio.records.put(
            key, value.encode(), lease=lease, expected_version=expected, timeout=TIMEOUT_S
        )
    except CoordinationError as error:
        history.returned(number, _result(error))
        counts[f"record {_result(error)}"] += 1
        if isinstance(error, (FencedError, VersionConflictError)):
            return
        raise
    counts["record written"] += 1
    history.returned(number, "ok", version=record.version)


async def share(worker: Worker) -> None:
    """Read a record without a lease, overwrite it, and read it again."""
    seen = await get(worker, SHARED)
    await put(worker, SHARED, expected=worker.rng.choice([None, seen, seen]))
    await get(worker, SHARED)


async def lead(worker: Worker) -> None:
    """Write several times under a lease that may expire meanwhile, and once more after releasing it."""
    rng, lease_s = worker.rng, worker.rng.choice([0.3, 0.8, 2.0])
    arguments: dict[str, Any] = {"lease_time": lease_s, "wait_time": rng.choice([0.0, 1.0]), "timeout": TIMEOUT_S}
    for lease in await worker.acquire([LEDGER], arguments):
        worker.world.observer.acknowledged(lease.name, lease.token)
        for _ in range(rng.randint(1, 3)):
            await put(worker, LEDGER, lease=lease)
            await asyncio.sleep(rng.expovariate(2 / lease_s))
            await worker.host.awake()
        if rng.random() < 0.3:
            await put(worker, LEDGER, expected=await get(worker, LEDGER))
        await worker.release(lease, arguments)
        await put(worker, LEDGER, lease=lease)


async def write_and_delete(worker: Worker) -> None:
    """Write a record and delete it again."""
    records = worker.coordinator.aio.records
    try:
        await records.put(SCRATCH, b"x", timeout=TIMEOUT_S)
        await records.delete(SCRATCH, timeout=TIMEOUT_S)
    except Indeterminate:
        await records.delete(SCRATCH, timeout=TIMEOUT_S)


WORK: tuple[Work, ...] = (
    Work("share a record", 0.02, share),
    Work("lead and write a record", 0.03, lead),
    Work("write and delete a record", 0.01, write_and_delete),
)
