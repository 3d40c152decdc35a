"""Keeps a worker's lease, and the records that tell others about the worker and its jobs."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from tenure.core.promises import may_lose_writes_unnoticed
from tenure.jobs import sweep
from tenure.jobs.attempt.claim import Claim, Worker, owner_of
from tenure.jobs.execution.ticker import register
from tenure.jobs.model.records import Registration, WorkerRecord
from tenure.jobs.storage import JobStorage
from tenure.jobs.worker.periodic import log_retry
from tenure.jobs.worker.served import ServedJob
from tenure.runtime import logs
from tenure.runtime.errors import Unavailable

logger = logs.Logger(__name__)

SKEW_WARNING_S: Final = 30.0
# A worker waits almost indefinitely for shared resources, because giving up would lose its place in their queue.
RESOURCE_WAIT_S: Final = 24 * 3600.0
_REFUSED: Final = "steps without key_ttl, connection or at_least_once will be refused"
_UNRECOGNIZED: Final = (
    "a failover opens an incident, but if it loses a whole run and that run is submitted again, its steps without "
    "key_ttl or connection are repeated"
)


def fingerprint_of(jobs: Iterable[ServedJob]) -> int:
    return zlib.crc32(repr(sorted({each.fingerprint for each in jobs})).encode())


class WorkerMembership:
    """One process's identity as a worker. A lost lease is replaced by one with a new name.

    Args:
        lost: called, from any thread, when the lease is lost.
        ended: see ``Worker.ended``.

    Attributes:
        record: the worker's record, as it was last written.
    """

    def __init__(
        self,
        storage: JobStorage,
        lease_time: float,
        jobs: Sequence[ServedJob],
        lost: Callable[[], object],
        ended: Callable[[Claim], object],
    ) -> None:
        self._storage = storage
        self._lease_time = lease_time
        self._jobs = jobs
        self._lost = lost
        self._ended = ended
        self._worker: Worker | None = None
        self.record: WorkerRecord | None = None
        self._losses: object = ()
        self._last_wall = 0.0
        self._skewed = False

    @property
    def worker(self) -> Worker | None:
        worker = self._worker
        return None if worker is None or worker.lease._state.over() else worker

    async def join(self) -> Worker:
        """Acquire a worker lease under a new name. Any claims made under the previous lease are abandoned."""
        self.release()
        self._storage.doubt_writes()
        lease = await self._storage.acquire(self._storage.new_worker_name(), self._lease_time)
        if lease is None:
            raise Unavailable("the worker could not acquire its lease", "it will retry automatically with a new name")
        self._worker = Worker(lease, resource_wait_s=RESOURCE_WAIT_S, ended=self._ended)
        lease.lost.on_set(self._lost)
        self.forget_writes()
        return self._worker

    async def leave(self, *, has_claims: bool) -> None:
        """Stop being a worker. If runs may still refer to it, its record stays, so that its neighbor requeues them."""
        if (worker := self.worker) is not None:
            try:
                if not has_claims and self.record is not None:
                    await self._storage.remove_worker(worker.lease.name, self.record.fingerprint)
            finally:
                await self._storage.release(worker.lease)

    def release(self) -> None:
        if self._worker is not None:
            self._worker.lease._release_soon()
        self._worker = None

    def forget_writes(self) -> None:
        """Write and read everything again, because the store may have lost writes."""
        self._storage.shared.changes += 1
        self.record = None
        for served in self._jobs:
            served.registered = None if served.registered is None else False

    async def has_new_loss(self) -> bool:
        # An idle worker has no other reason to ask whether a failover lost writes.
        with contextlib.suppress(Unavailable):
            await self._storage.incidents()
        losses = self._storage.backend.known_losses()
        if losses is None or losses == self._losses:
            return False
        self._losses = losses
        self.forget_writes()
        return True

    def check_clocks(self) -> None:
        wall, server = self._storage.clocks()
        if (skewed := abs(wall - server) > SKEW_WARNING_S) and not self._skewed:
            logger.warning(
                "job.clock_skew ahead_s=%.0f hint=this machine's clock differs from the server's", wall - server
            )
        if min(wall, server) < self._last_wall - 1.0:
            for served in self._jobs:
                if served.schedule is not None:
                    served.schedule.clock_went_back()
                    served.dispatch()
        self._skewed = skewed
        self._last_wall = min(wall, server)

    async def check_registrations(self) -> None:
        """Notice the jobs whose stored registration shows the definition of a worker that has left."""
        stored = await self._storage.read_all(Registration)
        for served in self._jobs:
            found = stored.get(served.job.name)
            if served.registered and found != served.job.registration:
                served.registered = False

    async def register(self) -> list[ServedJob]:
        """Register the jobs that need it, and return those for which that succeeded."""
        waiting = [served for served in self._jobs if not served.registered and not served.stopping]
        await asyncio.gather(*map(self._register, waiting))
        return [served for served in waiting if served.registered]

    async def _register(self, served: ServedJob) -> None:
        job = served.job
        storage = self._storage
        first = served.registered is None
        try:
            await register(job, storage, first=first)
            served.sweep_at = await sweep.next_sweep_at(job, storage)
        except Exception as error:
            log_retry(storage, job.name, error)
            return
        served.registered = True
        promises = storage.backend.promises
        if first and not job.options.single_attempt and promises.records == "may_lose_writes":
            hint = _REFUSED if may_lose_writes_unnoticed(promises) else _UNRECOGNIZED
            logger.warning("job.may_lose_writes name=%s store=%s hint=%s", job.name, promises.store, hint)

    async def advertise(self, worker: Worker) -> bool:
        """Update the worker's record. Return True if the record is new."""
        record = WorkerRecord(owner_of(worker.lease), worker.lease.node_id, fingerprint=fingerprint_of(self._jobs))
        for served in self._jobs:
            job = served.job
            if job.local.abandoned.is_full:
                record.saturated[job.name] = job.local.abandoned.limit
            elif served.registered is not None:
                record.jobs[job.name] = max(job.options.version, record.jobs.get(job.name, 0))
            if job.local.breaker.is_open:
                record.slowed.append(job.name)
        if record == (before := self.record):
            return False
        record.revision = before.revision if before else 0
        await self._storage.advertise(record)
        self.record = record
        return before is None
