"""Prevents duplicate APScheduler runs by storing each job's last dispatched run time in a shared record."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from hashlib import sha256
from typing import Any, Final

from tenure.core.api.lease import Lease
from tenure.core.api.records import Records
from tenure.core.limits import SCHEDULER_RECORDS
from tenure.core.values import Record
from tenure.runtime.errors import CoordinationError

# The timeout for reading or writing one record. It is short because APScheduler's job stores are locked meanwhile.
TIMEOUT_S: Final = 1.0


@dataclass(frozen=True)
class DueClaim:
    """The runs of a due job that this process is allowed to dispatch.

    Attributes:
        found: the job's next run time according to its job store.
        first: the next run time after skipping runs that other processes have dispatched, or None if no runs are left.
        times: the run times that this process may dispatch now.
        before: the previous value of the record, which is restored if the claim is undone.
    """

    key: str
    token: int
    found: datetime
    first: datetime | None
    times: list[datetime]
    before: bytes | None


class RunClaims:
    """Records each run under the scheduler's lease before the run is dispatched."""

    def __init__(self, records: Records, name: str) -> None:
        self._records = records
        self._prefix = f"{SCHEDULER_RECORDS}{name}/"
        self._shared = f"{self._prefix}stored/"
        # Claims that may have been written but whose runs have not been dispatched, by record key.
        self._unused: dict[str, DueClaim] = {}
        self._writing = threading.Lock()

    def claim(
        self, job: Any, store: str, now: datetime, lease: Lease, added: float | None, *, paused: bool = False
    ) -> DueClaim:
        """Claim the due runs of a job. Raises CoordinationError if the record may not have been written.

        Args:
            added: the time when this process added or changed the job, if it is in a ``MemoryJobStore``. None for a job
                in a shared store.
            paused: record the runs as handled, but do not return them for dispatch.
        """
        job = copy_of(job)
        key = self._key(store, job.id, shared=added is None)
        found = job.next_run_time
        with self._writing:
            record = self._records.get(key, timeout=TIMEOUT_S)
            before = self._without_unused(key, record)
            if record is not None and before is not None:
                last, dispatched_at = map(float, before.split())
                # Each process's in-memory copy of a job can have different run times, because of jitter or because the
                # trigger counts from process start.
                copied = added is not None and added <= dispatched_at and record.token != lease.token
                if copied or found.timestamp() <= last:
                    following = job.trigger.get_next_fire_time(datetime.fromtimestamp(last, found.tzinfo), now)
                    job.next_run_time = following and max(following, found, key=datetime.timestamp)
            times = job._get_run_times(now)
            claim = DueClaim(key, lease.token, found, job.next_run_time, times[-1:] if job.coalesce else times, before)
            if times:
                if paused:
                    claim = replace(claim, first=job.trigger.get_next_fire_time(times[-1], now), times=[])
                    self._unused.pop(key, None)
                else:
                    self._unused[key] = claim
                self._records.put(
                    key, f"{times[-1].timestamp()} {now.timestamp()}".encode(), lease=lease, timeout=TIMEOUT_S
                )
        return claim

    def last_run(self, store: str, job_id: str) -> tuple[float, float]:
        """Return when the last run of a job in a memory store was due and dispatched, or zeros if there is none."""
        key = self._key(store, job_id, shared=False)
        value = self._without_unused(key, self._records.get(key, timeout=TIMEOUT_S))
        last, dispatched_at = map(float, (value or b"0 0").split())
        return last, dispatched_at

    def _without_unused(self, key: str, record: Record | None) -> bytes | None:
        """Return the value of a record, disregarding a claim that this process has not used."""
        if record is None:
            return None
        unused = self._unused.get(key)
        return unused.before if unused is not None and record.token == unused.token else record.value

    def use(self, claim: DueClaim) -> bool:
        """Mark the claim as used, and return whether its runs may be dispatched.

        This returns True at most once per claim, and never after ``undo_unused``.
        """
        return self._unused.pop(claim.key, None) is claim

    def undo_unused(self, lease: Lease) -> None:
        """Undo the claims whose runs were not dispatched, so that the next leader dispatches them."""
        with self._writing:
            for key in list(self._unused):
                claim = self._unused.pop(key, None)
                if claim is None:
                    continue
                try:
                    if claim.token == lease.token:
                        self._write(key, claim.before, lease)
                        continue
                except CoordinationError:
                    pass
                # Remember the claim in case this process becomes the leader again. Store a copy so that ``use`` rejects
                # the original, because the undo may have been applied.
                self._unused[key] = replace(claim)

    def forget(self, claim: DueClaim, lease: Lease) -> None:
        """Delete the record of a removed job. Errors are ignored, because a leftover record is harmless."""
        with suppress(CoordinationError):
            self._write(claim.key, None, lease)

    def sweep(self, before: float, lease: Lease) -> None:
        """Delete the records of jobs in shared job stores that were last dispatched earlier than ``before``.

        This cleans up after jobs that other processes have removed. Call it only after a complete scheduling round,
        when the next run times in the job stores are up to date.
        """
        with suppress(CoordinationError):
            for key, record in self._records.list(self._shared):
                if float(record.value.split()[1]) < before:
                    self._records.delete(key, lease=lease, expected_version=record.version)

    def _write(self, key: str, value: bytes | None, lease: Lease) -> None:
        if value is None:
            self._records.delete(key, lease=lease, timeout=TIMEOUT_S)
        else:
            self._records.put(key, value, lease=lease, timeout=TIMEOUT_S)

    def _key(self, store: str, job_id: str, *, shared: bool) -> str:
        return (self._shared if shared else self._prefix) + digest_of(store, job_id)


def digest_of(store: str, job_id: str) -> str:
    """Return the last part of the key of a job's record."""
    return sha256(f"{store}/{job_id}".encode()).hexdigest()[:32]


def copy_of(job: Any) -> Any:
    """Return a shallow copy of a job. ``copy.copy`` fails if the job's function has no importable name."""
    duplicate = object.__new__(type(job))
    for slot in job.__slots__:
        if slot != "__weakref__":
            setattr(duplicate, slot, getattr(job, slot))
    return duplicate
