"""Limits the number of simultaneous calls in a process."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable


class Turns:
    """A semaphore that lets new keys go first, and from which thousands can withdraw at once."""

    def __init__(self, free: float, clock: Callable[[], float]) -> None:
        self._free = free
        self._clock = clock
        self._waiting_since: OrderedDict[asyncio.Future[None], float] = OrderedDict()

    async def take(self, *, first: bool) -> None:
        turn = asyncio.get_running_loop().create_future()
        self._waiting_since[turn] = self._clock()
        self._waiting_since.move_to_end(turn, last=not first)
        self._admit()
        try:
            await turn
        except asyncio.CancelledError:
            self._waiting_since.pop(turn, None)
            if not turn.cancelled():
                self.give_back()
            raise

    def give_back(self) -> None:
        self._free += 1
        self._admit()

    def longest_wait_s(self) -> float:
        now = self._clock()
        return now - min(self._waiting_since.values(), default=now)

    def _admit(self) -> None:
        while self._free >= 1 and self._waiting_since:
            turn, _ = self._waiting_since.popitem(last=False)
            if not turn.cancelled():
                self._free -= 1
                turn.set_result(None)
