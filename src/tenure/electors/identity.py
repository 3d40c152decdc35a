"""Helpers for building a ``node_id``, the display name of a lease holder.

The default is ``hostname:pid``. ``ElectionOptions(node_id=…)`` accepts a string, or a function that is called on every
attempt, such as those that ``random()`` and ``composed()`` return. A node id is only a label, and never determines who
owns a lease.
"""

from __future__ import annotations

from collections.abc import Callable

from tenure.runtime.env import default_node_id, entropy
from tenure.runtime.errors import UsageError

__all__ = ["composed", "host_and_pid", "random"]

_RANDOM_BYTES = 8


def host_and_pid() -> str:
    """Return the default node id of this process, ``hostname:pid``.

    >>> host_and_pid().count(":")
    1
    """
    return default_node_id()


def random() -> Callable[[], str]:
    """Generate 16 random hexadecimal digits, and return a function that always returns them.

    Use this to give each elector its own node id.

    >>> node_id = random()
    >>> len(node_id()), node_id() == node_id(), node_id() == random()()
    (16, True, False)
    """
    drawn = entropy(_RANDOM_BYTES).hex()
    return lambda: drawn


def composed(*parts: str | Callable[[], str], separator: str = "/") -> Callable[[], str]:
    """Return a function that joins ``parts`` into a node id. Each part is a string, or a function that returns one.

    Raises:
        UsageError: there are no parts, or a part is neither a string nor callable.

    >>> composed("eu", "billing", lambda: "worker-7")()
    'eu/billing/worker-7'
    """
    if not parts:
        raise UsageError(
            "composed() needs at least one part", "pass strings or functions, such as identity.host_and_pid"
        )
    for part in parts:
        if not isinstance(part, str) and not callable(part):
            raise UsageError(
                f"composed() got a part of type {type(part).__name__}", "pass strings, or functions that return one"
            )
    return lambda: separator.join(part if isinstance(part, str) else part() for part in parts)
