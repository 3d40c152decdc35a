"""What a rule can yield to the task that runs it."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, NamedTuple, TypeVar

from tenure.stores.store import Read, Swap

T = TypeVar("T")


class Scan(NamedTuple):
    prefix: str
    cursor: object | None


class EndTransactions(NamedTuple):
    key: str
    tokens: tuple[int, ...]


class DescribeEpoch:
    """See ``Store.describe_epoch``."""


class Refresh:
    """See ``Store.refresh``."""


class AskOutbox(NamedTuple):
    """``call`` is a method of ``Store.outbox``, which still lacks its timeout."""

    call: Callable[[float], Any]


class Together(NamedTuple):
    """Send several requests concurrently, and get the list of their answers."""

    requests: tuple[Read | Swap, ...]


class Passenger:
    """Work that a task which waits for its turn leaves to the task that has the turn.

    Attributes:
        done: the work is finished, so the task no longer needs the turn.
        unanswered: how many swaps that contain the work are in flight, or got no answer.
        on_done: set by the waiting task.
    """

    done = False
    unanswered = 0
    on_done: Callable[[], object] | None = None


class Turn(NamedTuple):
    """Wait until no other task of this process is changing the key, or until ``passenger`` is done.

    This avoids refused swaps, but safety does not depend on it. The task keeps the turn until it asks for something else.
    """

    key: str
    passenger: Passenger | None = None


class Admit(NamedTuple):
    """Wait until fewer than ``limit`` tasks have been admitted under this key. The task keeps its place until it ends."""

    key: str
    limit: int


class Sleep(NamedTuple):
    """Wait for this long, or until the task is woken."""

    seconds: float
    keeps_turn: bool = False


StoreRequest = Read | Swap | Scan | EndTransactions | DescribeEpoch | Refresh | AskOutbox
Request = StoreRequest | Together | Turn | Admit | Sleep
Rule = Generator[Request, Any, T]
