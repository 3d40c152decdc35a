"""Notices asyncio code that catches NotLeaderError from its heartbeats, and goes on.

Such a loop never reached an ``await`` again and blocked its event loop, or it skipped its whole backlog. So after a few
refusals, it is cancelled. But a count alone does not show that anything is wrong, because all handlers of a batch are
refused together. When the eleventh of them was cancelled, ``gather`` returned that as a result, and the function
acknowledged the message. A cancellation therefore needs evidence that the error has been swallowed.
"""

from __future__ import annotations

import asyncio
import enum
import weakref
from typing import Any, Final

# How many heartbeats raise NotLeaderError in any case.
REFUSED_HEARTBEATS_MAX: Final = 10


class SwallowedBy(enum.Enum):
    NOBODY = enum.auto()
    # The refused task, or earlier tasks like it.
    TASK = enum.auto()
    # The function has gone on to another step, as a loop around ``asyncio.wait_for`` does.
    FUNCTION = enum.auto()


class Refusals:
    """The refused heartbeats of one call's tasks, from the first one on.

    Args:
        function: the task that awaits the user's coroutine, or None if there is none or it has ended.
    """

    def __init__(self, function: asyncio.Task[Any] | None) -> None:
        self._first_step = None if function is None else _awaited_by(function)
        self._counts: weakref.WeakKeyDictionary[asyncio.Task[Any], int] = weakref.WeakKeyDictionary()
        self._first_tasks: list[asyncio.Task[Any]] = []

    def add(self, task: asyncio.Task[Any], function: asyncio.Task[Any] | None) -> SwallowedBy:
        """Count a refusal, and return who has ignored the earlier ones."""
        self._counts[task] = self._counts.get(task, 0) + 1
        if len(self._first_tasks) < REFUSED_HEARTBEATS_MAX:
            self._first_tasks.append(task)
            return SwallowedBy.NOBODY
        if function is not None and function is not task and _awaited_by(function) is not self._first_step:
            return SwallowedBy.FUNCTION
        if self._counts[task] > REFUSED_HEARTBEATS_MAX or any(map(_has_returned, self._first_tasks)):
            return SwallowedBy.TASK
        return SwallowedBy.NOBODY


def _awaited_by(task: asyncio.Task[Any]) -> object:
    """Return the innermost object that a task awaits, which is a new one each time that the task has woken up."""
    awaited: Any = task.get_coro()
    while (inner := getattr(awaited, "cr_await", None)) is not None:
        awaited = inner
    return awaited


def _has_returned(task: asyncio.Task[Any]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None
