"""Waiting for work in tasks, without mixing up the caller's cancellation and the elector's own.

An action is a child task. The caller's cancellation arrives in the parent, which awaits the elector. The elector's own, after a lost
lease, goes to the child. So the two stay apart on every Python. The body of an ``async with`` has no task of its own: there the elector
cancels the caller's task and takes the cancellation back at the end, as ``asyncio.timeout`` does.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from tenure.core.coordinator import AsyncCoordinator
from tenure.core.errors import CoordinationError
from tenure.core.lease import AsyncLease, release_all_soon
from tenure.electors import context
from tenure.electors.base import holder_of
from tenure.electors.run import HOLDER_TIMEOUT_S, ElectorRun

Acquire = Callable[[str], Awaitable[AsyncLease | None]]
Work = Callable[[ElectorRun[Any], AsyncLease], Coroutine[Any, Any, None]]

log = logging.getLogger(__name__)

_LOST = "the lease was lost"
# The waits in this module raise no errors of their own, but a signal handler may raise any of these while a task takes a step.
_GIVING_UP = (asyncio.CancelledError, KeyboardInterrupt, SystemExit, Exception)


async def lead(run: ElectorRun[Any], acquire: Acquire, work: Work, *, cancels: bool) -> None:
    """Acquire, work, release, in this order, for every form that does not run in its caller's thread.

    Args:
        acquire: returns the lease, or None.
        work: makes the child's coroutine. It asks ``run.may_begin`` first, and reports the end of the work to ``run``.
        cancels: cancel the work once if the lease is lost.

    Raises:
        CoordinationError: the acquisition failed.
        BaseException: the caller was cancelled while it waited for the name. A later cancellation is kept in ``run.given_up``.
    """
    try:
        lease = await acquire(run.name)
    except BaseException as error:
        run.unanswered(error)
        raise
    if lease is None:
        run.skipped()
        return
    # No ``await`` between the grant and the ``try``, so no cancellation comes between them.
    try:
        try:
            run.granted(lease)
            await _work(run, lease, work, cancels)
        finally:
            await give_back(run, lease)
    except BaseException:
        give_back_soon(run, lease)
        raise


async def _work(run: ElectorRun[Any], lease: AsyncLease, work: Work, cancels: bool) -> None:
    context.push(lease)
    try:
        task = asyncio.get_running_loop().create_task(work(run, lease), name=f"tenure {run.name}")
    finally:
        context.remove(lease)
    keep_private(task)
    try:
        await attend(run, lease, task, cancels=cancels)
    except BaseException as error:
        # A signal handler may also raise between two waits. Work that has not begun never will, once the lease is released.
        if isinstance(error, GeneratorExit) or (run.begun and not task.done()):
            _leave(run, lease, task)
        raise


async def find_holder(run: ElectorRun[Any], aio: AsyncCoordinator) -> None:
    """Ask who holds the name of a skipped run."""
    try:
        run.holder = holder_of(await aio.state(run.name, timeout=HOLDER_TIMEOUT_S))
    except CoordinationError as error:
        # The run was skipped anyway. The holder is only shown to people.
        log.debug("holder.unknown name=%s error=%s", run.name, error)


def keep_private(task: asyncio.Task[Any]) -> None:
    """Hide a child task from ``asyncio.all_tasks``.

    ``asyncio.run`` cancels all tasks at its end. The parent passes that on. A child that is cancelled by both would be cancelled a
    second time, in its clean-up.
    """
    asyncio.tasks._unregister_task(task)


class _Cancellations:
    """Tells a new cancellation from a repeated one.

    A cancel scope of anyio (so of Starlette and FastAPI, too) cancels its task in every turn of the loop until the task leaves the
    scope. The message is always the same. If each were passed on, the work's clean-up would be cut off at its first ``await``.
    """

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def is_new(self, error: BaseException) -> bool:
        message = str(error)
        if message in self._seen:
            return False
        if "cancel scope" in message:
            # Other messages may come twice and mean it: the work may have swallowed the first cancellation.
            self._seen.add(message)
        return True


def _end_of(future: asyncio.Future[Any]) -> asyncio.Future[None]:
    """Like ``asyncio.wait`` for one future, in fewer steps: awaiting this neither cancels ``future`` nor raises its error."""
    ended: asyncio.Future[None] = future.get_loop().create_future()

    def wake(_: object) -> None:
        if not ended.done():
            ended.set_result(None)

    future.add_done_callback(wake)
    # A caller may be cancelled in every turn of the loop.
    ended.add_done_callback(lambda _: future.remove_done_callback(wake))
    return ended


async def until_done(task: asyncio.Task[Any]) -> BaseException | None:
    """Wait until a child task has ended, and pass the caller's cancellation on to it.

    Returns:
        The caller's first cancellation, for the caller to raise; None without one.
    """
    given_up: BaseException | None = None
    cancellations = _Cancellations()
    while not task.done():
        try:
            await _end_of(task)
        except _GIVING_UP as error:
            given_up = given_up or error
            if cancellations.is_new(error):
                task.cancel()
    return given_up


async def attend(run: ElectorRun[Any], lease: AsyncLease, task: asyncio.Task[None], *, cancels: bool) -> None:
    """Wait until the work has ended, and report how.

    The caller's cancellation is passed on to the work and kept in ``run.given_up``. It does not end the wait (rules 4 and 5).

    Args:
        cancels: cancel the work once if the lease is lost.
    """
    loss: LossFuture | None = None
    started = False
    cancellations = _Cancellations()
    try:
        while not task.done():
            try:
                if not started:
                    # Quick work ends in its first step. Only longer work needs a watch over its lease.
                    started = True
                    await asyncio.sleep(0)
                    continue
                loss = loss or LossFuture(lease)
                waited_for = {task} if loss.future.done() else {task, loss.future}
                await asyncio.wait(waited_for, return_when=asyncio.FIRST_COMPLETED)
            except _GIVING_UP as error:
                run.gave_up(error)
                if cancellations.is_new(error):
                    task.cancel()
                continue
            if cancels and loss is not None and loss.future.done() and not task.done() and not run.cancelled_on_loss:
                run.cancelled_on_loss = True
                # Before the log line: log handlers may be slow.
                task.cancel(_LOST)
                log.warning("run.cancelled name=%s token=%d reason=%s", run.name, lease.token, lease.lost.reason)
    finally:
        if loss is not None:
            loss.disarm()
    try:
        task.result()
    except BaseException as error:
        run.failed(error)


async def give_back(run: ElectorRun[Any], lease: AsyncLease) -> None:
    """Release once, and wait for it. A cancellation meanwhile is kept in ``run.given_up`` and raised later (rule 5)."""
    if run.released:
        return
    try:
        # From here on the release continues even if nobody waits for it.
        future = lease.begin_release(run.outcome())
        run.released = True
        while not future.done():
            try:
                await _end_of(future)
            except _GIVING_UP as error:
                run.gave_up(error)
        future.result()
    except CoordinationError as error:
        # The work is done, and the caller gets its result. The lease will expire.
        log.warning("release.unconfirmed name=%s token=%d error=%s", run.name, lease.token, error)


def give_back_soon(run: ElectorRun[Any], lease: AsyncLease) -> None:
    """Release without waiting, unless that has begun: the coroutine is being closed, or a signal handler has raised."""
    if not run.released:
        release_all_soon((lease,), run.outcome())
        run.released = True


def _leave(run: ElectorRun[Any], lease: AsyncLease, task: asyncio.Task[None]) -> None:
    """The caller cannot wait, because it is being closed or was interrupted: cancel the work, and release when it has ended."""
    run.released = True
    if task.get_loop().is_closed():
        # The work will never take another step.
        lease.release_soon(run.outcome())
        return
    task.add_done_callback(lambda _: lease.release_soon(run.outcome()))
    task.cancel()


class LossFuture:
    """A future of this event loop that is done when the lease is lost."""

    def __init__(self, lease: AsyncLease) -> None:
        loop = asyncio.get_running_loop()
        self.future: asyncio.Future[None] = loop.create_future()
        self.disarm = lease.lost.on_set(lambda: call_loop(loop, self._set))

    def _set(self) -> None:
        if not self.future.done():
            self.future.set_result(None)


class BodyCancel:
    """Cancels the task of an ``async with`` body if the lease is lost, and tells afterwards whose cancellation ended the body."""

    def __init__(self, run: ElectorRun[Any]) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("async with needs a task to run in")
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
        # If ``__aexit__`` never runs, the callback would keep the lease reachable, and ``lease.handle_dropped`` would not be logged.
        self._task.add_done_callback(self.disarm)

    def _cancel(self, lease: AsyncLease) -> None:
        # The loop runs this callback, so the task waits at an ``await`` of the body, or has left it.
        if not self._over and not self._run.cancelled_on_loss:
            self._run.cancelled_on_loss = True
            self._task.cancel(_LOST)
            log.warning("run.cancelled name=%s token=%d reason=%s", self._run.name, lease.token, lease.lost.reason)

    def disarm(self, _: object = None) -> None:
        self._over = True
        self._task.remove_done_callback(self.disarm)
        disarm, self._disarm = self._disarm, None
        if disarm is not None:
            disarm()

    def ended(self, error: BaseException | None) -> bool:
        """The body has ended with ``error``. Return True if this object's cancellation ended it, and no other."""
        self.disarm()
        if not self._run.cancelled_on_loss:
            return False
        if sys.version_info >= (3, 11):
            alone = self._task.uncancel() <= self._before
        else:
            alone = error is not None and error.args == (_LOST,)
        return alone and isinstance(error, asyncio.CancelledError)


def call_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], None]) -> None:
    """Run ``work`` on an event loop, from any thread. Nothing happens if the loop is closed."""
    try:
        loop.call_soon_threadsafe(work)
    except RuntimeError:
        log.debug("loop.closed: nobody is left to notify")
