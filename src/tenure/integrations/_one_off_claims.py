"""Decides which process runs a one-off job of APScheduler's memory store.

The leader may not have such a job, so the claim needs no lease. Of the processes that have a copy, the first to write
the job's record runs it. The record also says when the job was last added, changed or removed in any process. A standby
leaves an older copy to the leader.
"""

from __future__ import annotations

import math
import threading
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from tenure.core.api.lease import Lease
from tenure.core.api.records import Records
from tenure.core.limits import SCHEDULER_RECORDS
from tenure.integrations._run_claims import TIMEOUT_S, DueClaim, RunClaims, digest_of
from tenure.runtime.errors import CoordinationError, VersionConflictError
from tenure.runtime.thread_pool import ThreadPool

T = TypeVar("T")

# A record outlives its job's ``misfire_grace_time`` by this long, because other copies may be due later.
KEPT_S: Final = 7 * 86_400.0


class _Entry(NamedTuple):
    """The fields of a record, in order. The first two and ``claimant`` describe the last run."""

    due: float = 0.0
    dispatched_at: float = 0.0
    kept_until: float = 0.0
    changed_at: float = 0.0
    claimant: str = "-"

    @classmethod
    def decode(cls, value: bytes) -> _Entry:
        due, dispatched_at, kept_until, changed_at, claimant = value.decode().split()
        return cls(float(due), float(dispatched_at), float(kept_until), float(changed_at), claimant)

    def with_run_of(self, other: _Entry) -> _Entry:
        return other._replace(kept_until=self.kept_until, changed_at=self.changed_at)

    def extended(self, kept_until: float, changed_at: float = 0.0) -> _Entry:
        return self._replace(kept_until=max(self.kept_until, kept_until), changed_at=max(self.changed_at, changed_at))


class _Unused(NamedTuple):
    """A claim that may have been written, but whose run has not been dispatched."""

    claim: DueClaim
    claimant: str
    before: _Entry
    fenced: DueClaim | None = None


def _covers(last: float, dispatched_at: float, due: datetime, added: float) -> bool:
    """Return whether a run covers a job. One that was added before the dispatch is a copy, whatever its time."""
    return due.timestamp() <= last or added < dispatched_at


def _without_conflict(write: Callable[[], T]) -> T:
    while True:
        with suppress(VersionConflictError):
            return write()


class OneOffClaims:
    """Records each run before it is dispatched, and each change soon after it is made."""

    def __init__(self, records: Records, name: str, runs: RunClaims) -> None:
        self._records = records
        self._prefix = f"{SCHEDULER_RECORDS}{name}/once/"
        # A process of an earlier release only knows these records, which only a leader can write.
        self._runs = runs
        self._unused: dict[str, _Unused] = {}
        self._writing = threading.Lock()
        # The changes that have yet to be written, by record key. A thread writes them, so that they delay no run.
        self._changes: dict[str, _Entry] = {}
        self._changes_lock = threading.RLock()
        self._announcer = ThreadPool("tenure-apscheduler-changes", 1, user_code=False)
        self._is_announcer_queued = False

    def claim(self, job: Any, store: str, now: datetime, lease: Lease | None, added: float) -> DueClaim | None:
        """Claim a due job that this process added at ``added``. Raises CoordinationError if the outcome is unknown.

        Returns None on a standby whose copy is out of date.
        """
        with self._writing:
            return _without_conflict(partial(self._try_claim, job, store, now, lease, added))

    def _try_claim(self, job: Any, store: str, now: datetime, lease: Lease | None, added: float) -> DueClaim | None:
        key = self._prefix + digest_of(store, job.id)
        due = job.next_run_time
        entry, version = self._read(key)
        unused = self._unused.get(key)
        before = unused.before if unused is not None and unused.claimant == entry.claimant else entry
        runs = [(before.due, before.dispatched_at), self._runs.last_run(store, job.id)]
        if any(_covers(*run, due, added) for run in runs):
            self._unused.pop(key, None)
            return DueClaim(key, 0, due, None, [], None)
        if lease is None and added < entry.changed_at:
            if unused is not None:
                self._undo(unused)
            return None
        claim = DueClaim(key, 0, due, due, [due], None)
        # Keep the claimant, because a write that has timed out may still be applied.
        claimant = uuid.uuid4().hex if unused is None else unused.claimant
        self._unused[key] = _Unused(claim, claimant, before)
        entry = entry._replace(due=due.timestamp(), dispatched_at=now.timestamp(), claimant=claimant)
        self._write(key, entry.extended(now.timestamp() + (job.misfire_grace_time or math.inf) + KEPT_S), version)
        if lease is not None:
            self._unused[key] = _Unused(claim, claimant, before, self._runs.claim(job, store, now, lease, added))
        return claim

    def use(self, claim: DueClaim) -> bool:
        """See ``RunClaims.use``."""
        unused = self._unused.pop(claim.key, None)
        if unused is None or unused.claim is not claim:
            return False
        if unused.fenced is not None:
            self._runs.use(unused.fenced)
        return True

    def undo_unused(self) -> None:
        """Undo the claims whose runs were not dispatched, so that another process can run its copy."""
        with self._writing:
            for key in list(self._unused):
                if (unused := self._unused.pop(key, None)) is None:
                    continue
                try:
                    _without_conflict(partial(self._undo, unused))
                except CoordinationError:
                    # Store a copy so that ``use`` rejects the original, because the undo may have been applied.
                    self._unused[key] = unused._replace(claim=replace(unused.claim))

    def _undo(self, unused: _Unused) -> None:
        entry, version = self._read(unused.claim.key)
        if entry.claimant == unused.claimant:
            self._write(unused.claim.key, entry.with_run_of(unused.before), version)

    def note_change(self, store: str, job_id: str, now: float, due: datetime | None) -> None:
        """Note that this process has added, changed or removed a job. ``announce`` tells the others."""
        key = self._prefix + digest_of(store, job_id)
        kept_until = max(now, 0.0 if due is None else due.timestamp()) + KEPT_S
        with self._changes_lock:
            self._changes[key] = self._changes.pop(key, _Entry()).extended(kept_until, now)

    def announce(self) -> None:
        """Write the changes in the background. After an error, the rest waits for the next call."""
        if self._changes and not self._is_announcer_queued:
            self._is_announcer_queued = True
            try:
                self._announcer.submit(self._write_changes)
            except RuntimeError:
                self._is_announcer_queued = False

    def _write_changes(self) -> None:
        self._is_announcer_queued = False
        with suppress(CoordinationError):
            while self._changes:
                with self._changes_lock:
                    # Take the newest, so that a removal does not wait for thousands of jobs that were loaded earlier.
                    key, change = next(reversed(self._changes.items()))
                _without_conflict(partial(self._write_change, key, change))
                with self._changes_lock:
                    if self._changes[key] is change:
                        del self._changes[key]

    def _write_change(self, key: str, change: _Entry) -> None:
        entry, version = self._read(key)
        self._write(key, entry.extended(change.kept_until, change.changed_at), version)

    def sweep(self, now: float) -> None:
        """Delete the records that are no longer needed."""
        with suppress(CoordinationError):
            for key, record in self._records.list(self._prefix):
                if _Entry.decode(record.value).kept_until < now:
                    self._records.delete(key, expected_version=record.version)

    def _read(self, key: str) -> tuple[_Entry, int]:
        record = self._records.get(key, timeout=TIMEOUT_S)
        return (_Entry(), 0) if record is None else (_Entry.decode(record.value), record.version)

    def _write(self, key: str, entry: _Entry, version: int) -> None:
        self._records.put(key, " ".join(map(str, entry)).encode(), expected_version=version, timeout=TIMEOUT_S)
