"""Waits for the tasks that a coroutine has left running by raising an exception, as ``asyncio.gather`` does.

The next call, here or in the next leader, would otherwise repeat the work that those tasks are still doing. They are
not cancelled, because that would not stop their threads, and because they may belong to a connection pool that the
whole application uses. Such a task never ends, so the wait lasts at most the lease time.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Any, Final, NamedTuple

from tenure.electors.leadership.calls import WatchedCall, current_call
from tenure.runtime import logs
from tenure.runtime.stacks import stack_of_task
from tenure.runtime.task_context import context_of

logger = logs.Logger(__name__)

POLL_S: Final = 0.05
# A scan goes through all tasks of the event loop. Two scans are this far apart for each task, so they take a small part
# of the time even if thousands of keys keep failing.
GAP_PER_TASK_S: Final = 20e-6


class _Wait(NamedTuple):
    """``caller`` is the task that has made the call, and ``until`` is on the clock of the event loop."""

    done: asyncio.Future[None]
    caller: asyncio.Task[Any] | None
    until: float


class Leftovers:
    """The failed calls of one leader or supervisor, which share each scan. Use it on their event loop."""

    def __init__(self) -> None:
        self._waits: dict[WatchedCall, _Wait] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._next_scan = 0.0

    def watch(self, call: WatchedCall) -> asyncio.Future[None]:
        """Return a future that completes when the tasks of a call have ended, or waiting for them no longer helps."""
        loop = asyncio.get_running_loop()
        wait = self._waits[call] = _Wait(
            loop.create_future(), asyncio.current_task(), loop.time() + call.lease.lease_time
        )
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_at(self._next_scan, self._scan, context=Context())
        return wait.done

    def _scan(self) -> None:
        loop = asyncio.get_running_loop()
        tasks = asyncio.all_tasks()
        left: dict[WatchedCall, list[asyncio.Task[Any]]] = {call: [] for call in self._waits}
        for task in tasks:
            call = context_of(task).get(current_call)
            if call is not None and call in left and task is not self._waits[call].caller:
                left[call].append(task)
        for call, running in left.items():
            wait = self._waits[call]
            # The second clock differs from the first if it is the manual clock of a user's test.
            is_late = loop.time() >= wait.until or call.clock() >= (call.returned_at or 0.0) + call.lease.lease_time
            if running and is_late:
                _log_left_behind(call, running)
            if not running or is_late or call.lease.lost.is_set():
                del self._waits[call]
                if not wait.done.done():
                    wait.done.set_result(None)
        self._next_scan = loop.time() + len(tasks) * GAP_PER_TASK_S
        self._timer = loop.call_at(self._next_scan + POLL_S, self._scan) if self._waits else None


def _log_left_behind(call: WatchedCall, tasks: list[asyncio.Task[Any]]) -> None:
    logger.warning_once(
        "work.left_behind name=%s tasks=%d hint=unless they belong to a pool or client, they go on beside the next "
        "call; use asyncio.TaskGroup instead of gather or create_task\n%s",
        call.lease.name, len(tasks), logs.Stack(stack_of_task(min(tasks, key=asyncio.Task.get_name))),
    )  # fmt: skip
