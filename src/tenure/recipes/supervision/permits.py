"""Limits the number of simultaneous calls in a process."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

# After this many calls have been admitted, the event loop gets to run its other tasks.
BATCH: Final = 25


class Permits:
    """A semaphore that limits how many keys are called at a time.

    It differs from ``asyncio.Semaphore`` in three ways. A key that was just taken over can go to the front of the
    queue. Cancelling a waiter takes constant time, so thousands can give up at once. And it admits waiters in batches
    of ``BATCH``, between which the event loop runs its other tasks.

    Because of the batches, keys that are due wait here even if the number of permits is unlimited. If thousands of
    calls were ready to run at once, each iteration of the event loop would take seconds, and the supervisor needs
    dozens of iterations to take over a key.
    """

    def __init__(self, free: float, clock: Callable[[], float]) -> None:
        self._free = free
        self._clock = clock
        self._left_in_batch = BATCH
        self._waiting_since: OrderedDict[asyncio.Future[None], float] = OrderedDict()

    async def take(self, *, first: bool) -> None:
        permit = asyncio.get_running_loop().create_future()
        self._waiting_since[permit] = self._clock()
        self._waiting_since.move_to_end(permit, last=not first)
        self._admit()
        try:
            await permit
        except asyncio.CancelledError:
            self._waiting_since.pop(permit, None)
            if not permit.cancelled():
                self.give_back()
            raise

    def give_back(self) -> None:
        self._free += 1
        self._admit()

    @property
    def are_all_taken(self) -> bool:
        return self._free < 1

    def longest_wait_s(self) -> float:
        now = self._clock()
        return now - min(self._waiting_since.values(), default=now)

    def _admit(self) -> None:
        while self._free >= 1 and self._left_in_batch and self._waiting_since:
            permit, _ = self._waiting_since.popitem(last=False)
            if not permit.cancelled():
                self._free -= 1
                self._left_in_batch -= 1
                permit.set_result(None)
                if not self._left_in_batch:
                    permit.get_loop().call_soon(self._begin_batch)

    def _begin_batch(self) -> None:
        self._left_in_batch = BATCH
        self._admit()
