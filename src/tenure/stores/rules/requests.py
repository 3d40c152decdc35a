"""What a rule can yield to the task that runs it."""

from __future__ import annotations

from collections.abc import Generator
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


class Together(NamedTuple):
    """Send several requests concurrently, and get the list of their answers."""

    requests: tuple[Read | Swap, ...]


class Turn(NamedTuple):
    """Wait until no other task of this process is changing the key. This avoids refused swaps, but safety does not depend on it."""

    key: str


class Admit(NamedTuple):
    """Wait until fewer than ``limit`` tasks have been admitted under this key. The task keeps its place until it ends."""

    key: str
    limit: int


class Pause(NamedTuple):
    """Wait for this long, or until the task is woken."""

    seconds: float


StoreRequest = Read | Swap | Scan | EndTransactions | DescribeEpoch | Refresh
Request = StoreRequest | Together | Turn | Admit | Pause
Rule = Generator[Request, Any, T]
