"""Registers Celery beat and APScheduler entries in tenure's job list, and applies operator commands to them."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime
from typing import Final, Literal, NamedTuple

from tenure._coordinator import Coordinator
from tenure.core.api.lease import Lease
from tenure.jobs.model.records import SKIPS_KEPT, Control, Cursor, Kind, Registration, Skip, Summary, traceback_of
from tenure.jobs.model.times import ms_of, run_id
from tenure.jobs.storage import JobStorage
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, VersionConflictError
from tenure.runtime.masking import describe
from tenure.runtime.steps import without_loop
from tenure.runtime.threads import DaemonThread, call_user_code

logger = logs.Logger(__name__)

# How often the leader polls for "run now" requests and writes the run history.
POLL_S: Final = 2.0
# Spend at most this fraction of the time on updating the list, no matter how often entries change.
TIME_FRACTION_MAX: Final = 0.2
TIMEOUT_S: Final = 1.0
# The estimated next run time is only rewritten if it has changed by more than this.
NEXT_STEP_MS: Final = 1000
PENDING_RUNS_MAX: Final = 10_000


def log_retry(name: str, error: Exception) -> None:
    """An outage, a lost lease or a shutdown is routine here. Any other error is a bug that hides problems."""
    if isinstance(error, CoordinationError):
        logger.info("job.retry name=%s error=%s", name, error)
    else:
        logger.warning("job.retry name=%s error=%s", name, error, exc_info=error)


class SchedulerEntry(NamedTuple):
    """A periodic task in Celery beat or APScheduler. ``run`` triggers it once, or is None if it cannot run now."""

    name: str
    times: str
    next_run: datetime | None
    run: Callable[[], object] | None


Entries = Callable[[list[str]], Iterable[SchedulerEntry]]
"""A function that receives the currently registered names and returns the entries that exist."""


class SchedulerListing:
    """Keeps tenure's job list in sync with a scheduler's entries, for as long as that scheduler is the leader.

    Most of the work happens in a background thread, so that it does not delay the scheduler. Only ``paused``,
    ``listed`` and ``finish`` make blocking calls to the backend.

    Args:
        owner: the name of the scheduler's lease.
        default_name: whether ``owner`` is the default lease name. If it is not, entry names are prefixed with it, so
            that several applications can share a backend.
    """

    def __init__(
        self, coordinator: Coordinator, kind: Kind, owner: str, entries: Entries, *, default_name: bool
    ) -> None:
        self._coordinator = coordinator
        self._kind = kind
        self._owner = owner
        self._entries = entries
        self._storage = JobStorage(coordinator.blocking, TIMEOUT_S)
        self._prefix = "" if default_name else f"{owner}:"
        self._pending_runs: deque[tuple[str, Summary]] = deque(maxlen=PENDING_RUNS_MAX)
        self._changed = threading.Event()
        self._lease: Lease | None = None
        self._writing = threading.Lock()
        # The registered schedule of each entry, by name. None until the registrations have been read.
        self._times: dict[str, str | None] | None = None
        self._cursors: dict[str, Cursor] = {}

    def paused(self, name: str) -> bool:
        """Return whether an operator has paused the entry. Raises CoordinationError if the backend is unavailable."""
        control = without_loop(self._storage.read(Control, self._prefix + name))
        return control is not None and control.paused

    def own(self, listed: Iterable[str]) -> set[str]:
        """Return the entries of this process's scheduler, which may find ``listed`` ones in a shared job store."""
        return {each.name for each in self._entries(list(listed))}

    def listed(self) -> set[str]:
        """Return the entries that the leader has registered. Raises CoordinationError."""
        found = without_loop(self._storage.read_all(Registration)).values()
        return {about.name.removeprefix(self._prefix) for about in found if about.owner == self._owner}

    def note(
        self,
        name: str,
        due: datetime,
        ended: datetime,
        error: BaseException | None,
        success: Literal["done", "sent"] = "done",
    ) -> None:
        """Queue a run to be added to the entry's history."""
        began = due.timestamp()
        end = ended.timestamp()
        due_ms = ms_of(began)
        run = Summary(run_id(due_ms), success if error is None else "failed", end, began, due_ms)
        if error is not None:
            run.error = describe(error)
            run.traceback = traceback_of(error)
        self._pending_runs.append((self._prefix + name, run))

    def changed(self) -> None:
        """Notify the background thread that an entry was added or changed."""
        self._changed.set()

    def lead(self, lease: Lease) -> None:
        """Start maintaining the list for as long as ``lease`` is held. Idempotent."""
        if lease is not self._lease:
            self._lease = lease
            DaemonThread("tenure-listing", self._maintain, lease).start()

    def finish(self, ending: Lease | None = None) -> None:
        """Write the queued runs and stop the thread. If ``ending`` is given, do so only if it is the current lease."""
        lease = self._lease
        if lease is not None and ending in (None, lease):
            self._lease = None
            self._changed.set()
            if self._pending_runs and lease.confidence == "held":
                self._guarded(lambda: without_loop(self._write_history(lease)))

    def _maintain(self, lease: Lease) -> None:
        self._times = None
        self._cursors = {}
        clock = self._coordinator.monotonic
        while self._lease is lease and lease.confidence != "lost":
            self._changed.clear()
            began = clock()
            self._guarded(lambda: without_loop(self._update(lease)))
            lease.lost.wait(min((clock() - began) / TIME_FRACTION_MAX, POLL_S))
            self._changed.wait(max(POLL_S, self._coordinator.promises.poll_interval))

    def _guarded(self, work: Callable[[], object]) -> None:
        try:
            with self._writing:
                work()
        except Exception as error:
            if not self._coordinator.closed:
                log_retry(self._owner, error)

    async def _update(self, lease: Lease) -> None:
        storage = self._storage
        if (listed := self._times) is None:
            found = (await storage.read_all(Registration)).values()
            listed = self._times = {about.name: about.times for about in found if about.owner == self._owner}
        entries = {
            self._prefix + entry.name: entry
            for entry in self._entries([name.removeprefix(self._prefix) for name in listed])
        }
        for name in listed.keys() - entries.keys():
            await self._forget(name)
            del listed[name]
        for name, entry in entries.items():
            if listed.get(name) != entry.times and self._lease is lease:
                await storage.register(Registration(name, self._kind, entry.times, owner=self._owner))
                listed[name] = entry.times
        await self._write_history(lease)
        await storage.refresh_controls()
        for name, entry in entries.items():
            if self._lease is not lease:
                return
            if name not in self._cursors:
                self._cursors[name] = await storage.read(Cursor, name) or Cursor()
            cursor = self._cursors[name]
            next_ms = None if entry.next_run is None else ms_of(entry.next_run.timestamp())
            if abs((next_ms or 0) - (cursor.next_ms or 0)) > NEXT_STEP_MS:
                await self._write_cursor(storage, name, replace(cursor, next_ms=next_ms))
            control = storage.control(name)
            if entry.run is not None and control.requested_ms > cursor.followed_ms and not control.request_is_paused:
                await self._handle_request(name, entry.run, lease)

    async def _handle_request(self, name: str, run: Callable[[], object], lease: Lease) -> None:
        """Carry out a "run now" request. It is marked as handled first, so that it runs at most once."""
        periods = (await self._storage.incidents()).periods
        control = self._storage.control(name)
        requested_ms = control.requested_ms
        cursor = replace(self._cursors[name], followed_ms=requested_ms)
        # If the store has lost writes, this request may already have been handled even though it is not marked as such.
        suspect = any(control.revision < each.first_version or requested_ms <= ms_of(each.until) for each in periods)
        if suspect:
            cursor.skipped = [*cursor.skipped, Skip(requested_ms, requested_ms, "lost_writes")][-SKIPS_KEPT:]
        lease.check()
        # Use the coordinator's own timeout. If this write took effect after timing out, the request would be lost.
        await self._write_cursor(JobStorage(self._coordinator.blocking), name, cursor)
        if suspect or lease.confidence == "lost":
            id = run_id(requested_ms)
            reason = "lost_writes" if suspect else "lease_lost"
            logger.warning("job.skipped name=%s first=%s last=%s reason=%s", name, id, id, reason)
        else:
            call_user_code(run)

    async def _write_cursor(self, storage: JobStorage, name: str, cursor: Cursor) -> None:
        del self._cursors[name]
        if not await storage.write(name, cursor):
            # The record was changed by a previous leader, or deleted when an operator removed the entry.
            self._times = None
            raise VersionConflictError(f"another process has changed the records of {name!r}", "they will be reloaded")
        self._cursors[name] = cursor

    async def _forget(self, name: str) -> None:
        """Remove an entry from the list, but keep its paused state in case the entry is added again.

        Any "run now" request is dropped as well. Otherwise it would run again, because the record that marks it as
        handled is deleted here.
        """
        self._cursors.pop(name, None)
        control = await self._storage.read(Control, name)
        if control is not None and control.requested_ms:
            await self._storage.change_control(name, _drop_request)
        await self._storage.forget(name, keep_control=control is not None and control.paused)

    async def _write_history(self, lease: Lease) -> None:
        unrecorded = self._storage.shared.unrecorded
        listed = self._times
        if listed is None:
            return
        while self._pending_runs:
            name, run = self._pending_runs.popleft()
            if name in listed:
                unrecorded[name].append(replace(run, node_id=lease.node_id, token=lease.token))
        for name in listed:
            if unrecorded.get(name):
                await self._storage.record_history(name)


def _drop_request(control: Control) -> None:
    control.requested_ms = 0
