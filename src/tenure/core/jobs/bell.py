"""One record that changes with each request for a run. So an idle process reads one record, however many schedules it has."""

from __future__ import annotations

import math
from typing import Any, Final
from weakref import WeakKeyDictionary

from tenure.core.jobs.ledger import Store
from tenure.core.runtime.env import entropy
from tenure.core.runtime.steps import settled

KEY: Final = "job/requests"
# A schedule waits so long, and so often, for the answer to another schedule's read.
WAIT_S: Final = 0.05
WAITS_MAX: Final = 20


async def ring(store: Store) -> None:
    """Tell all schedules to look at their own records."""
    await settled(store.records.put(KEY, entropy(8)))


class Bell:
    """What the threads and tasks of one backend know of the record. If two of them read it at once, that only costs a request.

    Attributes:
        read_at: when the last read began, by the coordinator's monotonic clock.
    """

    def __init__(self) -> None:
        self.read_at = -math.inf
        self._reading = False
        self._value = b""

    async def hear(self, store: Store) -> bytes:
        """Return the record's value as it was at most ``promises.poll_interval`` ago. Raises as ``Records.get``."""
        now = store.coordinator.blocking.monotonic()
        if now >= self.read_at + store.coordinator.promises.poll_interval:
            self._reading, self.read_at = True, now
            try:
                record = await store.get(KEY)
                self._value = record.value if record else b""
            finally:
                self._reading = False
        else:
            for _ in range(WAITS_MAX):
                if not self._reading:
                    break
                await store.sleep(WAIT_S)
        return self._value


_bells: Final[WeakKeyDictionary[object, Bell]] = WeakKeyDictionary()


def bell_of(coordinator: Any) -> Bell:
    return _bells.setdefault(coordinator._backend, Bell())
