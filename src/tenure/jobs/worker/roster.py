"""Tracks which workers are alive.

Workers form a ring ordered by lease name, and each waits to acquire the lease of the next one. A worker's death is
therefore detected as soon as its lease ends, with only one waiter per worker. The worker that detects it notifies the
others.
"""

from __future__ import annotations

import zlib
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from tenure.jobs.executor import has_ended
from tenure.jobs.records import Owner, WorkerRecord
from tenure.jobs.storage import JobStorage, is_worker_lease

DEAD_KEPT: Final = 1024
WATCH_S: Final = 3600.0


class Roster:
    """This worker's view of the live workers. Only ``is_alive`` may be called from other threads.

    Args:
        changed: called when workers join or leave. It receives the names of the jobs that lost workers, mapped to those
            workers' definition fingerprints.

    Attributes:
        own: the name of this worker's lease.
    """

    def __init__(self, storage: JobStorage, changed: Callable[[dict[str, set[int]]], object]) -> None:
        self._storage, self._changed = storage, changed
        self._alive: dict[str, WorkerRecord] = {}
        self._dead: OrderedDict[str, None] = OrderedDict()
        self._rankings: dict[tuple[str, int], list[str]] = {}
        self.own = ""

    def is_alive(self, owner: Owner) -> bool | None:
        """See ``Worker.is_alive``."""
        return True if owner.name in self._alive else False if owner.name in self._dead else None

    def rank(self, job: str, version: int, spread_by: str) -> int:
        """Return this worker's position in the order of preference for a run, where 0 is first.

        The order depends on a hash of ``spread_by``, and covers the workers with at least this job version.
        """
        if (ranking := self._rankings.get((job, version))) is None:
            eligible = {name for name, worker in self._alive.items() if worker.jobs.get(job, 0) >= version}
            ranking = self._rankings[job, version] = sorted({*eligible, self.own})
        return 0 if len(ranking) == 1 else (ranking.index(self.own) - zlib.crc32(spread_by.encode())) % len(ranking)

    def next_worker(self) -> str | None:
        """Return the lease name of the next worker in the ring, which this worker monitors."""
        others = sorted(self._alive.keys() - {self.own})
        return next((name for name in others if name > self.own), others[0] if others else None)

    def joined(self, name: str) -> None:
        """Record that this worker has acquired a new lease."""
        self.own, self._rankings = name, {}

    async def refresh(self) -> bool:
        """Reload the workers and remove dead ones. Return whether this worker's own record still exists."""
        records, live = await self._storage.workers(), await self._storage.live_workers()
        for name in sorted(records.keys() - live - {self.own}):
            if is_worker_lease(name) and (name in self._dead or await has_ended(self._storage, records[name].lease)):
                await self._remove_dead(name)
        alive = {name: worker for name, worker in records.items() if name in live and name not in self._dead}
        if alive != self._alive:
            left: dict[str, set[int]] = {}
            for name, worker in {**self._alive, **alive}.items():
                for job, fingerprint in worker.fingerprints.items():
                    if name not in alive or (job not in worker.jobs and worker != self._alive.get(name)):
                        left.setdefault(job, set()).add(fingerprint)
            self._alive, self._rankings = alive, {}
            self._changed(left)
        return self.own in records

    async def watch(self, name: str, lease_time: float) -> None:
        """Wait until the given worker has died.

        Pass the ``lease_time`` of this worker's own lease, so that the Raft backend can renew both in one request.
        """
        while (lease := await self._storage.acquire(name, lease_time, WATCH_S)) is None:
            pass
        lease._release_soon()
        await self._remove_dead(name)

    async def _remove_dead(self, name: str) -> None:
        self.died(name)
        await self._storage.remove_worker(name)

    def died(self, name: str) -> None:
        """Mark a worker as dead. Its lease must be known to have ended, and lease names are never reused."""
        if name not in self._dead:
            self._dead[name] = None
            if len(self._dead) > DEAD_KEPT:
                self._dead.popitem(last=False)
            worker = self._alive.get(name)
            self._alive, self._rankings = {each: found for each, found in self._alive.items() if each != name}, {}
            self._changed({job: {each} for job, each in worker.fingerprints.items()} if worker else {})
