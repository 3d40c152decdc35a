"""Stores new runs outside any transaction, with many writes in flight."""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Final

from tenure.jobs.execution.direct import IoTask
from tenure.jobs.model.codec import encode
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import JobStorage, capacity, key_of
from tenure.runtime.errors import CoordinationError, Indeterminate
from tenure.runtime.waiters import ALIVE_CHECK_S, report_blocked_loop, while_blocked

# ``submit_many`` keeps this many writes in flight, so that the backend can send them in batches.
CONCURRENT_WRITES: Final = 64


@dataclass
class Tally:
    """How many of a list's runs are known to exist, and how many of those are new."""

    known: int = 0
    new: int = 0

    def add(self, known: int, new: int) -> None:
        self.known += known
        self.new += new


async def add_run(storage: JobStorage, run: StoredRun) -> bool:
    """Store a new run. Returns False if its id is already in use, and raises Unavailable if the backend is full."""
    try:
        if storage.backend.limits_records:
            await capacity.check_room(storage, run.job, len(encode(run)))
    except CoordinationError:
        if await storage.peek(key_of(run)) is None:
            raise
        return False
    return await storage.create(run)


async def add_runs(storage: JobStorage, runs: Sequence[StoredRun]) -> int:
    """Store runs with distinct ids, and return how many were new. See ``Job.submit_many`` for the errors."""
    tally = Tally()
    try:
        await add_batch(storage, runs, tally)
    except CoordinationError as error:
        raise_if_partial(error, tally)
        raise
    return tally.new


def raise_if_partial(error: CoordinationError, tally: Tally) -> None:
    if tally.new:
        raise Indeterminate(
            f"only {tally.known} runs of the list are known to be submitted: {error}",
            "submit the whole list again, which skips the runs that exist",
            retryable=error.retryable,
        ) from error


async def add_batch(storage: JobStorage, runs: Sequence[StoredRun], tally: Tally) -> None:
    if len(runs) == 1:
        return tally.add(1, await add_run(storage, runs[0]))
    return await concurrently(storage, lambda awaitable: _add_concurrently(awaitable, runs, tally))


async def concurrently(storage: JobStorage, work: Callable[[JobStorage], Coroutine[Any, Any, None]]) -> None:
    if not storage.blocks:
        return await work(storage)
    backend, _ = storage.coordinator._open("submit_many", None)
    awaitable = JobStorage(storage.coordinator.aio, storage.timeout)
    backend.loop.check_blocking()
    report_blocked_loop()
    ended = threading.Event()
    # Concurrent requests need an event loop, so borrow that of the I/O thread.
    task = IoTask(backend, lambda: work(awaitable), ended.set)
    try:
        while task.pending and not ended.wait(ALIVE_CHECK_S):
            while_blocked.get()()
    finally:
        task.cancel()
    detail = "the coordinator was closed while runs were being submitted"
    return task.result(Indeterminate(detail, "connect again, and submit the whole list again", retryable=False))


async def _add_concurrently(storage: JobStorage, runs: Sequence[StoredRun], tally: Tally) -> None:
    errors: list[CoordinationError] = []

    async def add(run: StoredRun) -> None:
        try:
            if not errors:
                tally.add(1, await add_run(storage, run))
        except CoordinationError as error:
            errors.append(error)

    await storage.for_each(runs, add, CONCURRENT_WRITES)
    if errors:
        raise next((error for error in errors if error.applied != "no"), errors[0])
