"""For APScheduler: one record for each job says which of its runs was handed out last, in whichever process."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from hashlib import sha256
from typing import Any, Final

from tenure.core.errors import CoordinationError
from tenure.core.lease import Lease
from tenure.core.records import Records

# For one record. Meanwhile the job stores are locked.
TIMEOUT_S: Final = 1.0


@dataclass(frozen=True)
class DueClaim:
    """What this process may do with a job that is due.

    Attributes:
        found: the job's next run time in its store.
        first: its next run time, after the runs that other processes handed out. None: the job has had its last run.
        times: the runs that this process may hand out now.
        before: the value of the record without these runs.
    """

    key: str
    token: int
    found: datetime
    first: datetime | None
    times: list[datetime]
    before: bytes | None


class RunClaims:
    """Writes each run down under the lease, before it is handed out."""

    def __init__(self, records: Records, name: str) -> None:
        self._records = records
        self._name = name
        self._shared = f"{name}/stored/"
        # By key: claims that may be written, and whose runs were not handed out.
        self._unused: dict[str, DueClaim] = {}
        self._writing = threading.Lock()

    def claim(
        self, job: Any, store: str, now: datetime, lease: Lease, added: float | None, *, paused: bool = False
    ) -> DueClaim:
        """Claim the due runs of a job. Raises CoordinationError if the record may not have been written.

        Args:
            added: when this process added or changed the job, if each process has a copy of its own.
            paused: write the runs down, and leave them out.
        """
        job = copy_of(job)
        key, found = self._key(store, job.id, shared=added is None), job.next_run_time
        with self._writing:
            record = self._records.get(key, timeout=TIMEOUT_S)
            before = None if record is None else record.value
            unused = self._unused.get(key)
            if record is not None and unused is not None and record.token == unused.token:
                before = unused.before
            if record is not None and before is not None:
                last, handed_out = map(float, before.split())
                # Each copy has times of its own, if they depend on the start of the process or on jitter.
                copied = added is not None and added <= handed_out and record.token != lease.token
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

    def use(self, claim: DueClaim) -> bool:
        """Whether the claim's runs may be handed out. True at most once, and not after ``give_back``."""
        return self._unused.pop(claim.key, None) is claim

    def give_back(self, lease: Lease) -> None:
        """Leave the runs that were claimed but not handed out to the next leader."""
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
                # This process may lead again. The copy cannot be used, because the write may have been applied.
                self._unused[key] = replace(claim)

    def forget(self, claim: DueClaim, lease: Lease) -> None:
        """Delete the record of a job that is gone. One that stays after an error does no harm."""
        with suppress(CoordinationError):
            self._write(claim.key, None, lease)

    def sweep(self, before: float, lease: Lease) -> None:
        """Delete the records of shared jobs that were last handed out before that time. Any process may have removed such a job.

        Call it after a complete round. Then the job stores know these runs, too.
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
        return (self._shared if shared else f"{self._name}/") + sha256(f"{store}/{job_id}".encode()).hexdigest()[:32]


def copy_of(job: Any) -> Any:
    """``copy.copy`` would refuse a job whose function has no importable name."""
    twin = object.__new__(type(job))
    for slot in job.__slots__:
        if slot != "__weakref__":
            setattr(twin, slot, getattr(job, slot))
    return twin
