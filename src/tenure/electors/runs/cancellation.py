"""Tells a cancellation by the caller from a cancellation because the lease was lost.

An action runs in a child task, and the loss of its lease cancels only that child. The body of an ``async with`` block
has no task of its own, so there the caller's task is cancelled, and uncancelled on exit, as ``asyncio.timeout`` does.
"""

from __future__ import annotations

import asyncio
import sys
import weakref
from collections.abc import Callable
from typing import Any, Final

from tenure.core.api.lease import AsyncLease
from tenure.runtime import logs
from tenure.runtime.handoffs import wake_loop

logger = logs.Logger(__name__)

_LEASE_LOST_MESSAGE: Final = "the lease was lost"


class _ChildrenDone(asyncio.Future[None]):
    """Completes when all children are done. As with ``asyncio.gather``, cancelling it cancels them.

    That happens at once. So when ``asyncio.run`` cancels a parent and its child together, the child sees one
    cancellation, and not a second one in the middle of its cleanup.
    """

    def __init__(self, children: tuple[asyncio.Future[Any], ...]) -> None:
        super().__init__()
        self._children = children
        asyncio.gather(*children, return_exceptions=True).add_done_callback(self._wake_parent)

    def _wake_parent(self, _: object) -> None:
        if not self.done():
            self.set_result(None)

    def cancel(self, msg: Any = None) -> bool:
        for child in self._children:
            child.cancel()
        return super().cancel(msg)


async def until_done(*children: asyncio.Future[Any]) -> asyncio.CancelledError | None:
    """Wait for child tasks to finish, and pass cancellations on to them.

    A cancel scope of anyio, as in FastAPI, repeats its cancellation on every iteration of the loop. Such repetitions
    are not passed on, because they would abort the children's cleanup.

    Returns:
        The caller's first cancellation, which it must re-raise, or None.
    """
    cancellation = None
    was_just_cancelled = False
    while not all(child.done() for child in children):
        try:
            if was_just_cancelled:
                await asyncio.sleep(0)
            else:
                await _ChildrenDone(children)
            was_just_cancelled = False
        except asyncio.CancelledError as error:
            was_just_cancelled = True
            if cancellation is None:
                # Its traceback has only this frame, with which it would form a cycle.
                cancellation = error.with_traceback(None)
    return cancellation


class CancelOnLoss:
    """Cancels a task, by default the current one, if the lease is lost before ``stop`` is called.

    Attributes:
        has_cancelled: whether that has happened.
    """

    def __init__(self, lease: AsyncLease, task: asyncio.Task[Any] | None = None) -> None:
        if task is None:
            task = asyncio.current_task()
        if task is None:
            raise RuntimeError("this block must be entered inside an asyncio task")
        self.has_cancelled = False
        self._lease = lease
        self._task = weakref.ref(task)
        if sys.version_info >= (3, 11):
            self._earlier_cancellations = task.cancelling()
        loop = task.get_loop()
        self._unsubscribe: Callable[[], None] | None = lease.lost.on_set(lambda: call_loop(loop, self._cancel))

    def _cancel(self) -> None:
        # This runs on the loop, so the task is either suspended in its work or has already left it.
        task = self._task()
        if task is None or self._unsubscribe is None:
            return
        if task.cancel(_LEASE_LOST_MESSAGE):
            self.has_cancelled = True
            lease = self._lease
            logger.warning("run.cancelled name=%s token=%d reason=%s", lease.name, lease.token, lease.lost.reason)

    def stop(self) -> None:
        unsubscribe, self._unsubscribe = self._unsubscribe, None
        if unsubscribe is not None:
            unsubscribe()

    def end_block(self, error: BaseException | None) -> bool:
        """Stop, and return whether an ``async with`` block raised ``error`` only because this object cancelled it."""
        self.stop()
        task = self._task()
        if task is None or not self.has_cancelled:
            return False
        if sys.version_info >= (3, 11):
            is_only_cause = task.uncancel() <= self._earlier_cancellations
        else:
            # Awaiting a cancelled task raises a new error without the message, whose context is the original.
            original = error
            while original is not None and not original.args:
                original = original.__context__
            is_only_cause = original is not None and original.args == (_LEASE_LOST_MESSAGE,)
        return is_only_cause and isinstance(error, asyncio.CancelledError)


def call_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], object]) -> None:
    """Run ``work`` on an event loop, from any thread. Nothing happens if the loop is closed."""
    try:
        wake_loop(loop, work)
    except RuntimeError:
        logger.debug("loop.closed: the event loop is closed, so the callback was dropped")
