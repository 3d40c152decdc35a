"""Runs asyncio actions, and distinguishes cancellation by the caller from cancellation due to a lost lease.

An action runs in a child task. The caller's cancellation arrives in the parent task, while the elector cancels only the
child, so the two can be distinguished on every Python version. The body of an ``async with`` block has no task of its
own, so there the elector cancels the caller's task and uncancels it on exit, as ``asyncio.timeout`` does.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from tenure.core.api.coordinator import AsyncBaseCoordinator
from tenure.core.api.lease import AsyncLease, release_all_soon
from tenure.electors import context
from tenure.electors.runs.base import holder_of
from tenure.electors.runs.run import HOLDER_TIMEOUT_S, ElectorRun
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError

Acquire = Callable[[str], Awaitable[AsyncLease | None]]
Work = Callable[[ElectorRun[Any], AsyncLease], Coroutine[Any, Any, None]]

log = logs.Logger(__name__)

_LEASE_LOST_MESSAGE = "the lease was lost"
# The waits in this module never fail on their own, but a signal handler can raise any of these inside a task.
_INTERRUPTIONS = (asyncio.CancelledError, KeyboardInterrupt, SystemExit, Exception)


async def lead(run: ElectorRun[Any], acquire: Acquire, work: Work, *, cancels: bool) -> None:
    """Acquire the lease, run the work in a child task, and release the lease.

    Args:
        acquire: returns the lease, or None if it was not granted.
        work: creates the child's coroutine, which must check ``run.may_begin`` first and report its result to ``run``.
        cancels: whether to cancel the work if the lease is lost.

    Raises:
        CoordinationError: acquiring the lease failed.
        BaseException: the caller was cancelled while waiting for the lease. A later cancellation is stored in
            ``run.interruption`` instead.
    """
    try:
        lease = await acquire(run.name)
    except BaseException as error:
        run.acquire_failed(error)
        raise
    if lease is None:
        run.skipped()
        return
    # There must be no ``await`` between acquiring the lease and this ``try``, or a cancellation could leak the lease.
    try:
        try:
            run.granted(lease)
            await _work(run, lease, work, cancels)
        finally:
            await release_and_wait(run, lease)
    except BaseException:
        release_in_background(run, lease)
        raise


async def _work(run: ElectorRun[Any], lease: AsyncLease, work: Work, cancels: bool) -> None:
    context.push(lease)
    try:
        task = asyncio.get_running_loop().create_task(work(run, lease), name=f"tenure {run.name}")
    finally:
        context.remove(lease)
    hide_task(task)
    try:
        await wait_for_work(run, lease, task, cancels=cancels)
    except BaseException as error:
        # A signal handler can also raise between two waits. Work that has not started needs no cleanup, because it
        # cannot start once the lease is released.
        if isinstance(error, GeneratorExit) or (run.begun and not task.done()):
            _detach(run, lease, task)
        raise


async def find_holder(run: ElectorRun[Any], aio: AsyncBaseCoordinator) -> None:
    """Look up the current holder of the lease for a skipped run."""
    try:
        run.holder = holder_of(await aio.state(run.name, timeout=HOLDER_TIMEOUT_S))
    except CoordinationError as error:
        # The holder is only informational, so a failed lookup should not turn a skipped run into an error.
        log.debug("lease.holder_unknown name=%s error=%s", run.name, error)


def hide_task(task: asyncio.Task[Any]) -> None:
    """Hide a child task from ``asyncio.all_tasks``.

    ``asyncio.run`` cancels all tasks when it exits, and the parent forwards its own cancellation to the child. A
    visible child would therefore be cancelled a second time, in the middle of its cleanup.
    """
    asyncio.tasks._unregister_task(task)


class _Cancellations:
    """Distinguishes a new cancellation from a repeated one.

    An anyio cancel scope, as used by Starlette and FastAPI, cancels its task on every loop iteration until the task
    leaves the scope, always with the same message. Forwarding each of these would abort the work's cleanup at its first
    ``await``.
    """

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def is_new(self, error: BaseException) -> bool:
        message = str(error)
        if message in self._seen:
            return False
        if "cancel scope" in message:
            # Only deduplicate anyio's messages. Other repeats may be deliberate, if the work swallowed the first
            # cancellation.
            self._seen.add(message)
        return True


def _wait_for_future(future: asyncio.Future[Any]) -> asyncio.Future[None]:
    """A cheaper ``asyncio.wait`` for one future, which neither cancels that future nor raises its error."""
    ended: asyncio.Future[None] = future.get_loop().create_future()

    def wake(_: object) -> None:
        if not ended.done():
            ended.set_result(None)

    future.add_done_callback(wake)
    # Remove the callback afterwards, so that callbacks do not pile up if the caller is cancelled on every loop
    # iteration.
    ended.add_done_callback(lambda _: future.remove_done_callback(wake))
    return ended


async def until_done(task: asyncio.Task[Any]) -> BaseException | None:
    """Wait for a child task to finish, forwarding any cancellation to it.

    Returns:
        The first cancellation, which the caller must re-raise, or None.
    """
    interruption: BaseException | None = None
    cancellations = _Cancellations()
    while not task.done():
        try:
            await _wait_for_future(task)
        except _INTERRUPTIONS as error:
            interruption = interruption or error
            if cancellations.is_new(error):
                task.cancel()
    return interruption


async def wait_for_work(run: ElectorRun[Any], lease: AsyncLease, task: asyncio.Task[None], *, cancels: bool) -> None:
    """Wait for the work to finish, and record its exception in ``run`` if it failed.

    If the caller is cancelled, the cancellation is forwarded to the work and stored in ``run.interruption``, and the
    wait continues so that the lease is not released while the work is running.

    Args:
        cancels: whether to cancel the work if the lease is lost.
    """
    loss: LossFuture | None = None
    started = False
    cancellations = _Cancellations()
    try:
        while not task.done():
            try:
                if not started:
                    # Yield once first, because short work finishes immediately and then its lease need not be watched.
                    started = True
                    await asyncio.sleep(0)
                    continue
                loss = loss or LossFuture(lease)
                waited_for = {task} if loss.future.done() else {task, loss.future}
                await asyncio.wait(waited_for, return_when=asyncio.FIRST_COMPLETED)
            except _INTERRUPTIONS as error:
                run.note_interruption(error)
                if cancellations.is_new(error):
                    task.cancel()
                continue
            if cancels and loss is not None and loss.future.done() and not task.done() and not run.cancelled_on_loss:
                run.cancelled_on_loss = True
                # Cancel before logging, because log handlers may be slow.
                task.cancel(_LEASE_LOST_MESSAGE)
                log.warning("run.cancelled name=%s token=%d reason=%s", run.name, lease.token, lease.lost.reason)
    finally:
        if loss is not None:
            loss.disarm()
    try:
        task.result()
    except BaseException as error:
        run.failed(error)


async def release_and_wait(run: ElectorRun[Any], lease: AsyncLease) -> None:
    """Release the lease and wait for the result. A cancellation during the wait is stored in ``run.interruption``."""
    if run.released:
        return
    try:
        # Once started, the release continues even if this task stops waiting for it.
        future = lease._begin_release(run.outcome())
        run.released = True
        while not future.done():
            try:
                await _wait_for_future(future)
            except _INTERRUPTIONS as error:
                run.note_interruption(error)
        future.result()
    except CoordinationError as error:
        # The work is already done, so return its result anyway and let the lease expire.
        log.warning("lease.release_unconfirmed name=%s token=%d error=%s", run.name, lease.token, error)


def release_in_background(run: ElectorRun[Any], lease: AsyncLease) -> None:
    """Release the lease in the background, for when the coroutine is being closed or was interrupted by a signal."""
    if not run.released:
        release_all_soon((lease,), run.outcome())
        run.released = True


def _detach(run: ElectorRun[Any], lease: AsyncLease, task: asyncio.Task[None]) -> None:
    """Cancel the work and release the lease once it finishes, for a caller that can no longer wait."""
    run.released = True
    if task.get_loop().is_closed():
        # The loop is closed, so the work can never run again and it is safe to release now.
        lease._release_soon(run.outcome())
        return
    task.add_done_callback(lambda _: lease._release_soon(run.outcome()))
    task.cancel()


class LossFuture:
    """Wraps a future on the current event loop that resolves when the lease is lost."""

    def __init__(self, lease: AsyncLease) -> None:
        loop = asyncio.get_running_loop()
        self.future: asyncio.Future[None] = loop.create_future()
        self.disarm = lease.lost.on_set(lambda: call_loop(loop, self._set))

    def _set(self) -> None:
        if not self.future.done():
            self.future.set_result(None)


class BodyCancel:
    """Cancels the task running an ``async with`` body if the lease is lost, and later recognizes that cancellation."""

    def __init__(self, run: ElectorRun[Any]) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("async with leading(...) must be used inside an asyncio task")
        self._run = run
        self._task = task
        self._over = False
        self._disarm: Callable[[], None] | None = None
        self._before = 0
        if sys.version_info >= (3, 11):
            self._before = task.cancelling()

    def arm(self, lease: AsyncLease) -> None:
        loop = asyncio.get_running_loop()
        self._disarm = lease.lost.on_set(lambda: call_loop(loop, lambda: self._cancel(lease)))
        # Also remove the callback when the task ends. Otherwise, if ``__aexit__`` never runs, the callback would keep
        # the lease alive and suppress the ``lease.garbage_collected`` warning.
        self._task.add_done_callback(self.disarm)

    def _cancel(self, lease: AsyncLease) -> None:
        # This runs on the loop, so the task is either suspended inside the body or has already left it.
        if not self._over and not self._run.cancelled_on_loss:
            self._run.cancelled_on_loss = True
            self._task.cancel(_LEASE_LOST_MESSAGE)
            log.warning("run.cancelled name=%s token=%d reason=%s", self._run.name, lease.token, lease.lost.reason)

    def disarm(self, _: object = None) -> None:
        self._over = True
        self._task.remove_done_callback(self.disarm)
        disarm, self._disarm = self._disarm, None
        if disarm is not None:
            disarm()

    def ended(self, error: BaseException | None) -> bool:
        """Return True if the body ended with ``error`` solely because this object cancelled it."""
        self.disarm()
        if not self._run.cancelled_on_loss:
            return False
        if sys.version_info >= (3, 11):
            only_ours = self._task.uncancel() <= self._before
        else:
            only_ours = error is not None and error.args == (_LEASE_LOST_MESSAGE,)
        return only_ours and isinstance(error, asyncio.CancelledError)


def call_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], None]) -> None:
    """Run ``work`` on an event loop, from any thread. Nothing happens if the loop is closed."""
    try:
        loop.call_soon_threadsafe(work)
    except RuntimeError:
        log.debug("loop.closed: the event loop is closed, so the callback was dropped")
