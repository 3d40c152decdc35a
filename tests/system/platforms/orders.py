"""The customers of the service on plain machines, and the records of the services that an order's steps call."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random

from tests.system.platforms.customers import REQUEST_ERRORS, request
from tests.system.platforms.service import Replica
from tests.system.year.deployment import repeating

STEPS = ("charge", "ship")
# This replaces the example's hour, so that a backup can be older than the keys.
KEY_TTL_S = 60
ORDER_INTERVAL_S = 1.0


def effects(calls: Iterable[str]) -> list[tuple[str, int, float]]:
    """Return the step, order and time of each call that took effect, because its key was new or had been forgotten."""
    remembered: dict[str, float] = {}
    found = []
    for step, order, key, at in map(str.split, calls):
        if key not in remembered or float(at) > remembered[key] + KEY_TTL_S:
            remembered[key] = float(at)
            found.append((step, int(order), float(at)))
    return found


class Orders:
    """Places orders, and reads what ``image/provider.py`` writes to the directory that all machines share.

    Attributes:
        addresses: the address of each machine, by its name.
        accepted: the orders that a replica has confirmed.
    """

    def __init__(self, shared: Path) -> None:
        self.addresses: dict[str, str] = {}
        self.accepted: list[int] = []
        self._shared = shared
        self._calls = shared / "calls"
        self._calls.touch()
        self._calls.chmod(0o666)
        self._numbers = count(1)
        self._random = Random(0)

    @contextmanager
    def flowing(self) -> Iterator[None]:
        with repeating(self._place, ORDER_INTERVAL_S):
            yield

    def _place(self) -> None:
        if not (machines := list(self.addresses.items())):
            return
        name, address = self._random.choice(machines)
        number = next(self._numbers)
        with suppress(*REQUEST_ERRORS):
            request(Replica(name, address, name, is_serving=True), "POST", f"/orders/{number}")
            self.accepted.append(number)

    @contextmanager
    def holding(self, step: str) -> Iterator[None]:
        """Make the calls of a step wait before they take effect."""
        file = self._shared / f"hold-{step}"
        file.touch()
        try:
            yield
        finally:
            file.unlink()

    def _effects(self) -> list[tuple[str, int, float]]:
        # The last line is either empty or still being written.
        return effects(self._calls.read_text().split("\n")[:-1])

    def done(self, step: str) -> dict[int, float]:
        """Return when the step took effect, for each order for which it has."""
        return {order: at for each, order, at in self._effects() if each == step}

    def unfinished(self, orders: Iterable[int]) -> list[int]:
        return sorted(set(orders) - (self.done("charge").keys() & self.done("ship").keys()))

    def repeated(self) -> list[tuple[str, int]]:
        return [call for call, times in Counter(each[:2] for each in self._effects()).items() if times > 1]

    def ship_by_hand(self, order: int) -> None:
        with self._calls.open("a") as calls:
            calls.write(f"ship {order} by-hand-{order} {time.time()}\n")
