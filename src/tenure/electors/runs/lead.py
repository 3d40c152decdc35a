"""A run on an event loop: acquire the lease, do the work in a child task, and release the lease."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from tenure.core.api.coordinator import AsyncBaseCoordinator
from tenure.core.api.lease import AsyncLease, log_unconfirmed_release
from tenure.electors import context
from tenure.electors.runs.base import holder_of
from tenure.electors.runs.cancellation import CancelOnLoss, until_done
from tenure.electors.runs.run import HOLDER_TIMEOUT_S, ElectorRun
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError

Acquire = Callable[[ElectorRun[Any]], Awaitable[AsyncLease | None]]
Work = Callable[[ElectorRun[Any], AsyncLease], Coroutine[Any, Any, None]]

logger = logs.Logger(__name__)


async def lead(run: ElectorRun[Any], acquire: Acquire, work: Work, *, cancels: bool) -> None:
    """Carry out a run, and record in it what happens.

    Args:
        acquire: returns the lease, or None if it was not granted.
        work: creates the child's coroutine, which must check ``run.may_begin`` first and report its result to ``run``.
        cancels: whether to cancel the work if the lease is lost.

    Raises:
        CoordinationError: acquiring the lease failed.
        CancelledError: the caller was cancelled while waiting for the lease. A later cancellation is stored in
            ``run.interruption`` instead.
    """
    task = None
    try:
        lease = await acquire(run)
        run.answered(lease)
        if lease is None:
            return
        under_lease = contextvars.copy_context()
        under_lease.run(context.push, lease)
        task = under_lease.run(asyncio.create_task, work(run, lease), name=f"tenure {run.name}")
        await wait_for_work(run, lease, task, cancels=cancels)
        await release_and_wait(run, lease)
    except BaseException as error:
        run.acquire_failed(error)
        abandon_after(run, task)
        raise


async def wait_for_work(run: ElectorRun[Any], lease: AsyncLease, task: asyncio.Task[None], *, cancels: bool) -> None:
    """Wait for the work to finish, even if the caller is cancelled, and record its exception in ``run``."""
    on_loss = CancelOnLoss(lease, task) if cancels else None
    run.interruption = await until_done(task)
    if on_loss is not None:
        on_loss.stop()
        run.cancelled_on_loss = on_loss.has_cancelled
    if task.cancelled():
        run.failed(asyncio.CancelledError())
    elif (error := task.exception()) is not None:
        run.failed(error)


async def release_and_wait(run: ElectorRun[Any], lease: AsyncLease) -> None:
    """Release the lease and wait for the result. A cancellation during the wait is stored in ``run.interruption``."""
    try:
        release = lease._begin_release(run.outcome())
        run.released = True
        while not release.done():
            try:
                await asyncio.wait({release})
            except asyncio.CancelledError as error:
                if run.interruption is None:
                    run.interruption = error
        release.result()
    except CoordinationError as error:
        log_unconfirmed_release(lease, error)


def abandon_after(run: ElectorRun[Any], task: asyncio.Task[None] | None) -> None:
    """Cancel the work and release the lease once it has ended, for a caller that can no longer wait."""
    if task is None or task.done() or task.get_loop().is_closed():
        run.abandon()
    else:
        task.add_done_callback(lambda _: run.abandon())
        task.cancel()


async def find_holder(run: ElectorRun[Any], aio: AsyncBaseCoordinator) -> None:
    """Look up the current holder of the lease for a skipped run."""
    try:
        run.holder = holder_of(await aio.state(run.name, timeout=HOLDER_TIMEOUT_S))
    except CoordinationError as error:
        # The holder is only informational, so a failed lookup should not turn a skipped run into an error.
        logger.debug("lease.holder_unknown name=%s error=%s", run.name, error)
