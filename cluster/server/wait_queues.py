"""Who waits for which name, in the order of arrival.

A waiter stands in the queue of each of its names from its arrival on, even while its first attempt is under way. So nobody
overtakes it. Only a waiter that is first in all of its queues is proposed, one at a time per name. A new raft leader starts with empty
queues. Prior art: the queue of ZooKeeper's lock recipe, without its nodes to clean up.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, Protocol

from tenure.cluster._wire import WaitQueuesFields
from tenure.cluster.platform.ports import Env
from tenure.cluster.server.batcher import SLICE_S
from tenure.core.runtime.env import Timer

# Memory for each name that a waiter waits for: its place, and the name's queue.
WAITER_COST_BYTES: Final = 512


@dataclass(eq=False, slots=True)
class QueuedAcquire:
    """One waiting acquisition.

    Attributes:
        number: of the connection.
        rid: of the request.
        names: wanted all at once.
        operation: the encoded acquisition.
        until: when the wait ends, by the env's clock.
        proposed: the acquisition is queued or under way; only a reply ends that.
        cancelled: a refusal ends the wait.
        heard: the connection's last frame before it was proposed.
        node_id: its process's name for people.
    """

    number: int
    rid: int
    acq_id: bytes
    names: tuple[bytes, ...]
    max_leaders: int
    operation: bytes
    until: float
    proposed: bool = False
    cancelled: bool = False
    heard: int = 0
    client_id: bytes = b""
    node_id: bytes = b""
    timer: Timer | None = field(default=None, repr=False)

    @property
    def weight(self) -> int:
        """Its memory in bytes, about."""
        return len(self.operation) + WAITER_COST_BYTES * len(self.names)


class WaitRules(Protocol):
    """What the queues ask and report."""

    def alive(self, waiter: QueuedAcquire) -> bool:
        """Whether its connection was heard recently."""

    def free_in_s(self, waiter: QueuedAcquire, name: bytes) -> float:
        """Seconds until the name might be granted to it; 0 or less: now."""

    def propose(self, waiter: QueuedAcquire) -> None: ...
    def unheard(self, waiter: QueuedAcquire) -> None:
        """It left the queues because its connection is silent."""

    def timed_out(self, waiter: QueuedAcquire) -> None:
        """It left the queues because its wait is over."""


class WaitQueues(WaitQueuesFields):
    """The queues of all names. ``waited`` is shared with the batcher's queue, which diverts acquisitions of these names."""

    def __init__(self, env: Env, rules: WaitRules, waited: set[bytes]) -> None:
        self._env = env
        self._rules = rules
        self._waited = waited
        # Ordered dictionaries: a waiter leaves the middle of a long queue in constant time.
        self._queues: dict[bytes, OrderedDict[QueuedAcquire, None]] = {}
        self._timers: dict[bytes, Timer] = {}
        self._of_connection: dict[int, dict[bytes, QueuedAcquire]] = {}
        # How the last lease of each name ended.
        self._ends: dict[bytes, list[Any]] = {}
        self._left: dict[bytes, None] = {}
        self._over: deque[QueuedAcquire] = deque()
        self._looking = False
        self.count = 0
        self.weight = 0

    def arrive(self, waiter: QueuedAcquire) -> None:
        """Put the waiter in the queue of each of its names, and propose it if it is first in all."""
        self.count += 1
        self.weight += waiter.weight
        self._of_connection.setdefault(waiter.number, {})[waiter.acq_id] = waiter
        for name in waiter.names:
            self._queues.setdefault(name, OrderedDict())[waiter] = None
            self._waited.add(name)
        waiter.timer = self._env.call_later(max(0.0, waiter.until - self._env.clock()), self._expire, waiter)
        self.look(waiter.names[0])

    def length(self, name: bytes) -> int:
        return len(self._queues.get(name, ()))

    def node_ids(self, name: bytes, count: int) -> list[bytes]:
        """The process names of the first in line."""
        return [waiter.node_id for waiter in islice(self._queues.get(name, ()), count)]

    def first(self, name: bytes) -> QueuedAcquire | None:
        queue = self._queues.get(name)
        return next(iter(queue)) if queue else None

    def of(self, number: int, acq_id: bytes) -> QueuedAcquire | None:
        return self._of_connection.get(number, {}).get(acq_id)

    def ended(self, ends: Mapping[bytes, list[Any]]) -> None:
        """Remember how the leases of these names ended, for who is granted the names next."""
        self._ends.update((name, end) for name, end in ends.items() if name in self._queues)

    def end_of(self, name: bytes) -> list[Any] | None:
        """How the last lease of a name that is waited for ended: ``[event, node_id, detail]``. None: before anybody waited."""
        return self._ends.get(name)

    def freed(self, names: Iterable[bytes]) -> None:
        """These names may be granted again."""
        for name in names:
            if name in self._queues:
                self.look(name)

    def look(self, name: bytes) -> None:
        """Propose the first waiter of the name if it is first everywhere, or set a timer for when the name might be free."""
        waiter = self.first(name)
        if waiter is None or waiter.proposed or any(self.first(other) is not waiter for other in waiter.names):
            return
        if not self._rules.alive(waiter):
            # Removing it schedules a look at the next one. Many may have fallen silent together, so that happens in time slices.
            self.remove(waiter)
            self._rules.unheard(waiter)
            return
        delay_s = max(self._rules.free_in_s(waiter, other) for other in waiter.names)
        if delay_s <= 0:
            waiter.proposed = True
            self._rules.propose(waiter)
        else:
            self._arm(name, delay_s)

    def refused(self, waiter: QueuedAcquire, *, again_in_s: float = 0.0) -> None:
        """The table refused it. It keeps its place, or times out if its wait is over."""
        waiter.proposed = False
        if waiter.until <= self._env.clock():
            self._expire(waiter)
        elif again_in_s > 0:
            self._arm(waiter.names[0], again_in_s)
        else:
            self.look(waiter.names[0])

    def remove(self, waiter: QueuedAcquire) -> None:
        """Take a waiter out of all queues and look at the next ones. Does nothing if it has left already."""
        mine = self._of_connection.get(waiter.number)
        if mine is None or mine.get(waiter.acq_id) is not waiter:
            return
        del mine[waiter.acq_id]
        if not mine:
            del self._of_connection[waiter.number]
        self.count -= 1
        self.weight -= waiter.weight
        if waiter.timer is not None:
            waiter.timer.cancel()
        for name in waiter.names:
            queue = self._queues[name]
            del queue[waiter]
            if not queue:
                del self._queues[name]
                self._waited.discard(name)
                self._ends.pop(name, None)
                timer = self._timers.pop(name, None)
                if timer is not None:
                    timer.cancel()
        # Later: the caller may be handing out replies. And only once for all that leave in this turn.
        self._left.update(dict.fromkeys(waiter.names))
        self._look_soon()

    def _look_soon(self) -> None:
        if not self._looking:
            self._looking = True
            self._env.call_soon(self._look_again)

    def _look_again(self) -> None:
        """Time out waiters whose wait is over, and look at the names that others have left, for one time slice."""
        until = self._env.clock() + SLICE_S
        try:
            while self._over or self._left:
                if self._over:
                    self._time_out(self._over.popleft())
                else:
                    name = next(iter(self._left))
                    del self._left[name]
                    self.look(name)
                if self._env.clock() >= until:
                    break
        finally:
            # Even after an unexpected error with one of them.
            self._looking = False
            if self._over or self._left:
                self._look_soon()

    def drop_connection(self, number: int) -> None:
        for waiter in list(self._of_connection.get(number, {}).values()):
            self.remove(waiter)

    def drain(self) -> list[QueuedAcquire]:
        """Empty all queues. Returns the waiters, to be answered."""
        waiters = [waiter for mine in self._of_connection.values() for waiter in mine.values()]
        for waiter in waiters:
            if waiter.timer is not None:
                waiter.timer.cancel()
        for timer in self._timers.values():
            timer.cancel()
        self._queues.clear()
        self._ends.clear()
        self._timers.clear()
        self._of_connection.clear()
        self._waited.clear()
        self._left.clear()
        self._over.clear()
        self.count = self.weight = 0
        return waiters

    def _arm(self, name: bytes, delay_s: float) -> None:
        timer = self._timers.pop(name, None)
        if timer is not None:
            timer.cancel()
        self._timers[name] = self._env.call_later(delay_s, self._wake, name)

    def _wake(self, name: bytes) -> None:
        self._timers.pop(name, None)
        self.look(name)

    def _expire(self, waiter: QueuedAcquire) -> None:
        # The loop's timers may be a millisecond early. A proposal that is refused within that time must still time out.
        waiter.until = min(waiter.until, self._env.clock())
        # Later: thousands of waits may end in the same moment.
        self._over.append(waiter)
        self._look_soon()

    def _time_out(self, waiter: QueuedAcquire) -> None:
        # A waiter that is proposed keeps the grant if it gets one; a refusal leads back here.
        if not waiter.proposed and self.of(waiter.number, waiter.acq_id) is waiter:
            self.remove(waiter)
            self._rules.timed_out(waiter)
