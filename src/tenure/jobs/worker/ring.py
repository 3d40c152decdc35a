"""Notices the death of another worker, at a cost that does not grow with the number of workers.

Workers form a ring ordered by a hash of their lease names, and each waits to acquire the lease of the next one. A
worker's death is therefore detected as soon as its lease ends, with only one waiter per worker. As in consistent
hashing, a worker is also responsible for the duties whose hash lies between it and the next worker.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Final

from tenure.jobs.storage import keys, queues
from tenure.jobs.worker.periodic import PeriodicTasks

REFRESH_S: Final = 20.0
WATCH_S: Final = 3600.0


class Ring:
    """This worker's view of its place in the ring.

    Args:
        died: requeues the runs of the worker with this lease name.
        forgotten: called if the store has lost this worker's own record.
    """

    def __init__(
        self,
        periodic_tasks: PeriodicTasks,
        lease_time: float,
        died: Callable[[str], Awaitable[object]],
        forgotten: Callable[[], object],
    ) -> None:
        self._storage = periodic_tasks.storage
        self._lease_time = lease_time
        self._died = died
        self._forgotten = forgotten
        self._own = self._next = ""
        self._place = 0
        self._length = queues.RING_SIZE
        self.refresher = periodic_tasks.add(self._refresh)
        self._watcher = periodic_tasks.add(self._watch)

    def is_responsible(self, duty: str) -> bool:
        return self._distance(duty) < self._length

    def _distance(self, text: str) -> int:
        return (queues.ring_place(text) - self._place) % queues.RING_SIZE

    def enter(self, name: str) -> None:
        """Take a place in the ring. The worker's record must have been written."""
        self._own = name
        self._place = queues.ring_place(name)
        self.refresher.request()

    def joined(self, name: str) -> None:
        if self._own and name != self._own and self.is_responsible(name):
            self.refresher.request()

    async def _refresh(self) -> float:
        own = self._own
        if not own:
            return math.inf
        found = await self._storage.index_page(queues.WORKERS, (queues.WORKERS, self._place, ""), 2)
        if len(found) < 2:
            found += await self._storage.index_page(queues.WORKERS, ("", 0, ""), 1)
        if own != self._own:
            return 0.0
        names = [keys.worker_lease_name(each.key) for each in found]
        if own not in names:
            self._forgotten()
        following = next((name for name in names if name != own), "")
        self._length = self._distance(following) if following else queues.RING_SIZE
        if following != self._next:
            self._next = following
            self._watcher.cancel()
            self._watcher.request()
        return REFRESH_S

    async def _watch(self) -> float:
        storage = self._storage
        name = self._next
        # With the lease time of this worker's own lease, the Raft backend can renew both in one request.
        if not name or (lease := await storage.acquire(name, self._lease_time, WATCH_S)) is None:
            return 0.0 if name else math.inf
        lease._release_soon()
        # A worker that stops in good order deletes its record first. Otherwise, the record is deleted last, so that the
        # rescue is repeated if this worker dies too.
        if (record := await storage.worker(name)) is not None:
            await self._died(name)
            await storage.note_departure(record.jobs)
            await storage.remove_worker(name, record.fingerprint)
        self._next = ""
        self.refresher.request()
        return math.inf
