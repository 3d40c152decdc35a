"""Make a ``node_id``: the text that people see as the holder of a name.

The default is ``hostname:pid``. Give ``ElectionOptions(node_id=…)`` a text, or a function that returns one, such as ``random()``
and ``composed()`` make. It is called at every attempt. A node id never decides who owns a lease.
"""

from __future__ import annotations

from collections.abc import Callable

from tenure.core.errors import UsageError
from tenure.core.runtime.env import default_node_id, entropy

__all__ = ["composed", "host_and_pid", "random"]

_RANDOM_BYTES = 8


def host_and_pid() -> str:
    """Return ``hostname:pid`` of this process: the default node id.

    >>> host_and_pid().count(":")
    1
    """
    return default_node_id()


def random() -> Callable[[], str]:
    """Draw 16 random hexadecimal digits, and return a function that returns them. Each elector can get a node id of its own this
    way.

    >>> node_id = random()
    >>> len(node_id()), node_id() == node_id(), node_id() == random()()
    (16, True, False)
    """
    drawn = entropy(_RANDOM_BYTES).hex()
    return lambda: drawn


def composed(*parts: str | Callable[[], str], separator: str = "/") -> Callable[[], str]:
    """Return a function that joins its parts. Each part is a text, or a function that returns one.

    Raises:
        UsageError: no parts, or a part that is neither.

    >>> composed("eu", "billing", lambda: "worker-7")()
    'eu/billing/worker-7'
    """
    if not parts:
        raise UsageError("composed() has no parts", "give texts or functions, such as identity.host_and_pid")
    for part in parts:
        if not isinstance(part, str) and not callable(part):
            raise UsageError(
                f"a part of composed() is {type(part).__name__}", "give texts, or functions that return one"
            )
    return lambda: separator.join(part if isinstance(part, str) else part() for part in parts)
