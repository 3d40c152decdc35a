"""Helpers for sharing logic between a blocking class and its asyncio version.

Write the logic once as a coroutine. It waits for the backend with ``Requests``, and passes the result of any other
call that may be blocking or awaitable, such as one to a database driver, through ``settled``.
"""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar, cast

T = TypeVar("T")


async def settled(result: Any) -> Any:
    """Await ``result`` if it is a coroutine, and otherwise return it unchanged."""
    return await result if isinstance(result, Coroutine) else result


def without_loop(steps: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in this thread without an event loop, and return its result. It must never suspend."""
    try:
        steps.send(None)
    except StopIteration as ended:
        # Keep the value out of the variables. On Python 3.12, an exception inside it refers to this frame.
        return cast(T, ended.value)
    raise AssertionError("a coroutine that runs without an event loop must not suspend")
