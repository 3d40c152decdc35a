"""The clients that wait to be woken for a new record. Only the Raft leader keeps them. See ``tenure.core.index``."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from tenure.cluster.protocol.codes import Push
from tenure.cluster.protocol.limits import WAITING_PLACES_MAX
from tenure.cluster.server import replies
from tenure.cluster.server.context import ServerContext
from tenure.core.index import WAITING_S
from tenure.runtime.env import Timer

# A woken client that has not sent a TAKE after this long may be frozen, so the next one is woken.
ANSWER_S: Final = 0.25

Place = tuple[bytes, int]
"""The name of a list and the number of a connection."""


class WaitingClients:
    """The waiting lists. The place of a closed connection is skipped and removed when its turn comes."""

    def __init__(self, context: ServerContext) -> None:
        self._context = context
        # The level of each connection on each list, in the order in which they joined.
        self._lists: dict[bytes, dict[int, int]] = {}
        # When each place expires, earliest first.
        self._expiries: OrderedDict[Place, float] = OrderedDict()
        self._woken: dict[Place, Timer] = {}

    def join(self, name: bytes, number: int, level: int) -> None:
        self.leave(name, number)
        self._lists.setdefault(name, {})[number] = level
        self._expiries[name, number] = self._context.env.clock() + WAITING_S
        self._expire()

    def leave(self, name: bytes, number: int) -> None:
        """Remove a connection from a list. If it was woken, this counts as its answer."""
        if (timer := self._woken.pop((name, number), None)) is not None:
            timer.cancel()
        if self._expiries.pop((name, number), None) is not None:
            del self._lists[name][number]
            if not self._lists[name]:
                del self._lists[name]

    def wake(self, name: bytes, level: int) -> None:
        """Wake the client that joined last among those with at least this level, and remove it from the list."""
        self._expire()
        while number := self._last(name, level):
            self.leave(name, number)
            if (client := self._context.connections.get(number)) is not None:
                self._woken[name, number] = self._context.env.call_later(ANSWER_S, self._silent, name, number, level)
                client.connection.write(replies.push(int(Push.WAKE), name))
                return

    def clear(self) -> None:
        for timer in self._woken.values():
            timer.cancel()
        self._woken.clear()
        self._lists.clear()
        self._expiries.clear()

    def _last(self, name: bytes, level: int) -> int:
        return next((number for number, own in reversed(self._lists.get(name, {}).items()) if own >= level), 0)

    def _silent(self, name: bytes, number: int, level: int) -> None:
        del self._woken[name, number]
        self.wake(name, level)

    def _expire(self) -> None:
        now = self._context.env.clock()
        while self._expiries:
            place, until = next(iter(self._expiries.items()))
            if until > now and len(self._expiries) <= WAITING_PLACES_MAX:
                return
            self.leave(*place)
