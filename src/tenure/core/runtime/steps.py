"""Steps that a blocking form and its asyncio form share. Write them once as a coroutine, and pass each verb's result to ``settled``."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


async def settled(result: Any) -> Any:
    """Return the value of a verb: a blocking one has it already, an asyncio one is awaited."""
    return await result if isinstance(result, Coroutine) else result


def without_loop(steps: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that blocks and never suspends, in this thread."""
    try:
        steps.send(None)
    except StopIteration as ended:
        value: T = ended.value
        return value
    raise AssertionError("a blocking form was suspended")
