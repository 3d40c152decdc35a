"""Keeps track of an abandoned call for as long as it hangs, because it may still use whatever its run was using.

Each such call holds a lease, so that all workers can count a run's hanging calls, and the count corrects itself when a
process dies. All of this runs on the I/O thread.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from tenure.core.api.lease import release_all_soon
from tenure.electors.context import AnyLease
from tenure.jobs.attempt.claim import Claim
from tenure.jobs.definition import Definition, HungCall
from tenure.jobs.model.records import HANGING_MAX, StoredRun
from tenure.jobs.storage import keys
from tenure.runtime.errors import CoordinationError

# A run with too many hanging calls waits for as long as its last attempt is old, within these limits.
RECHECK_S: Final = (1.0, 60.0)


async def watch(claim: Claim, returns: Callable[[], Awaitable[bool]]) -> None:
    """Record that a call hangs, until it has returned or its run has finished, for example because it was cancelled.

    A call then keeps resources of its own for one more lease time, because the customer's next run often follows a
    cancellation at once. ``returns`` waits for a moment, and returns whether the call has returned.
    """
    job = claim.job
    storage = claim.storage
    name = keys.hanging_prefix(claim.run) + storage.new_id()
    leases = list[AnyLease]()

    async def hold() -> None:
        with contextlib.suppress(CoordinationError):
            if all(each.confidence == "lost" for each in leases):
                lease = await storage.acquire(name, job.options.lease_time, metadata={"id": claim.run.id})
                leases[:] = [] if lease is None else [lease]
                for each in leases:
                    _release_if_lost(each)

    async def is_running() -> bool:
        return not await returns() and not storage.coordinator.closed

    async def wait() -> None:
        while not claim.cancelled and await is_running() and not await _has_finished(claim):
            await hold()
        if job.options.resources_of is not None:
            until = storage.monotonic() + job.options.lease_time
            while storage.monotonic() < until and await is_running():
                pass

    def ended(task: asyncio.Task[None]) -> None:
        del job.local.abandoned.watchers[task]
        release_all_soon(leases)
        job.local.abandoned.changed()

    claim.run.execution.has_hung = True
    # The lease must exist before the attempt ends, because the next one may start at once.
    if not claim.cancelled:
        await hold()
    task = asyncio.get_running_loop().create_task(wait(), name="tenure abandoned call")
    job.local.abandoned.watchers[task] = HungCall(claim.key, claim.resources if job.options.shares_resources else ())
    task.add_done_callback(ended)


async def _has_finished(claim: Claim) -> bool:
    with contextlib.suppress(CoordinationError):
        run = await claim.storage.peek(claim.key)
        return run is None or run.finished
    return False


def _release_if_lost(lease: AnyLease) -> None:
    """Release the lease as soon as it is lost.

    A coordinator that closes waits for its leases to be released, but it must not wait for a hanging call.
    """
    lease.lost.on_set(lambda: release_all_soon([lease]))


def keepers(job: Definition, lease: AnyLease) -> list[asyncio.Task[None]]:
    """Return the watchers of the hanging calls that keep this lease."""
    watchers = job.local.abandoned.watchers
    return [task for task, call in watchers.items() if any(each is lease for each in call.resources)]


def release_when_free(job: Definition, lease: AnyLease) -> None:
    """Release a lease in the background, as soon as no hanging call keeps it."""
    if watchers := keepers(job, lease):
        _release_if_lost(lease)
        ended = asyncio.gather(*watchers, return_exceptions=True)
        ended.add_done_callback(lambda _: release_all_soon([lease]))
    else:
        release_all_soon([lease])


async def delay_s(job: Definition, run: StoredRun) -> float:
    """Return how long a run must wait because too many of its calls still hang, or 0 if it may start."""
    # A call of ``on_error`` is abandoned after the attempt's last write, so only its own process knows of it.
    if not run.execution.has_hung and all(call.key != run.key for call in job.local.abandoned.watchers.values()):
        return 0.0
    if len(await job.io.hanging_calls(keys.hanging_prefix(run))) < HANGING_MAX:
        return 0.0
    return min(max(job.io.now() - (run.execution.attempt_began or 0.0), RECHECK_S[0]), RECHECK_S[1])
