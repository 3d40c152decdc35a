"""The requests that a rule (a generator that implements a store operation) can yield to the task that runs it."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, NamedTuple, TypeVar

from tenure.core.index import Want
from tenure.stores.store import Read, Swap

T = TypeVar("T")


class Scan(NamedTuple):
    prefix: str
    cursor: object | None


class Take(NamedTuple):
    wants: tuple[Want, ...]


class ListIndex(NamedTuple):
    prefix: str
    after: tuple[str, int, str]
    limit: int
    level: int


class CountQueues(NamedTuple):
    prefix: str


class EndTransactions(NamedTuple):
    key: str
    tokens: tuple[int, ...]


class DescribeEpoch:
    """See ``Store.describe_epoch``."""


class Refresh:
    """See ``Store.refresh``."""


class OutboxCall(NamedTuple):
    """Call a method of the store's outbox. ``call`` takes the timeout as its only argument."""

    call: Callable[[float], Any]


class Together(NamedTuple):
    """Send several requests concurrently. The rule receives a list of their responses."""

    requests: tuple[Read | Swap, ...]


class QueuedEdit:
    """An edit that is waiting for another task to finish writing the same key.

    The other task may include this edit in its own write.

    Attributes:
        done: whether the edit is finished, so that the waiting task can leave the queue.
        unanswered: the number of conditional writes that include the edit and have not received a response.
        on_done: a callback that resumes the waiting task.
    """

    done = False
    unanswered = 0
    on_done: Callable[[], object] | None = None


class LockKey(NamedTuple):
    """Wait until no other task in this process is updating the key, or until ``queued_edit`` is done.

    This is only an optimization that avoids conflicting swaps. The task keeps the lock until it yields an unrelated
    request.
    """

    key: str
    queued_edit: QueuedEdit | None = None


class Admit(NamedTuple):
    """Acquire a semaphore of size ``limit`` that is identified by ``key``. The task holds it until it finishes."""

    key: str
    limit: int


class Sleep(NamedTuple):
    """Sleep for ``seconds``, or until a notification wakes the task."""

    seconds: float
    keeps_lock: bool = False


StoreRequest = (
    Read | Swap | Scan | Take | ListIndex | CountQueues | EndTransactions | DescribeEpoch | Refresh | OutboxCall
)
Request = StoreRequest | Together | LockKey | Admit | Sleep
Rule = Generator[Request, Any, T]
