"""``JobStorage``, through which jobs read and write all of their records."""

from __future__ import annotations

import contextlib
import math
import struct
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from typing import Final
from weakref import WeakKeyDictionary

import tenure.jobs.storage.keys as keys
from tenure.core.backend import Backend, Loss, Write
from tenure.core.errors import CoordinationError, VersionConflictError
from tenure.core.values import Record
from tenure.jobs import states
from tenure.jobs.codec import S, Unreadable, decode
from tenure.jobs.logs import log_transition
from tenure.jobs.records import (
    HISTORY_LENGTH,
    Control,
    Cursor,
    DeclaredLoss,
    DeclaredLosses,
    Duplicate,
    Entry,
    JobHistory,
    Owner,
    Registration,
    Resolution,
    StoredRun,
    Summary,
    Swept,
    Work,
    WorkerRecord,
)
from tenure.jobs.storage.access import BackendAccess, RetryPredicate, readable
from tenure.jobs.storage.keys import NOTIFY, EntryKey, name_slot, slot
from tenure.jobs.storage.messages import Message, ready_message

# Runs that are due within this many seconds are in the queue. Runs due later are listed under ``job/later/``.
DUE_SOON_S: Final = 120.0
# A queue entry whose run was never written is deleted after ``PENDING_S``. A writer that needed longer than
# ``SLOW_WRITER_S`` rewrites its entry, in case it was deleted.
PENDING_S: Final = 120.0
SLOW_WRITER_S: Final = 30.0
ORPHANS_KEPT: Final = 10_000
NOTIFY_KEYS: Final = 64
DECLARED_KEPT: Final = 16

_ARCHIVE_FORMAT: Final = b"\x02"
_ARCHIVED: Final = struct.Struct(">8sI?")

UnreadableRecords = list[tuple[str, Unreadable]]
"""Collects the records that a listing could not decode, as pairs of job name and error."""


@dataclass
class SharedState:
    """Cached state that all jobs in this process share for one backend.

    Attributes:
        read_at: when the last read of ``controls`` and ``declared`` started.
        changes, changes_seen: how many changes to those records were noticed in total, and before that read started.
        unrecorded: finished runs that have not been added to the history yet, by job.
        recording: the jobs whose history is being written by an operator command.
        orphans_seen: when this process first saw each old queue entry whose run has not been written.
        listeners: callbacks for in-process notifications, if the backend supports neither messages nor watches.
        driven: runs are executed by a ``JobDriver``, so the outbox is not used.
    """

    controls: dict[str, Control] = field(default_factory=dict)
    declared: tuple[Loss, ...] = ()
    read_at: float = -math.inf
    changes: int = 0
    changes_seen: int = 0
    capacity_checked_at: float = -math.inf
    capacity_used: float = 0.0
    written_since_check: int = 0
    was_durable: bool = False
    notify_key: int = 0
    retry_logged_at: dict[str, float] = field(default_factory=dict)
    unrecorded: defaultdict[str, deque[Summary]] = field(
        default_factory=lambda: defaultdict(lambda: deque(maxlen=HISTORY_LENGTH))
    )
    recording: set[str] = field(default_factory=set)
    orphans_seen: dict[str, float] = field(default_factory=dict)
    listeners: list[Callable[[str], object]] = field(default_factory=list)
    outbox_identity: str = ""
    driven: bool = False


_shared: Final[WeakKeyDictionary[Backend, SharedState]] = WeakKeyDictionary()


class JobStorage(BackendAccess):
    """Reads and writes job records. Every method can raise ``Unreadable`` and the same errors as ``Records``."""

    @property
    def shared(self) -> SharedState:
        backend = self.backend
        return _shared.get(backend) or _shared.setdefault(backend, SharedState())

    def may_lose_writes(self) -> bool:
        """Return whether the backend may currently lose acknowledged writes, and update ``SharedState.was_durable``."""
        durable = self.backend.promises.records == "durable"
        self.shared.was_durable |= durable
        return not durable

    # Methods that create, read and update runs.

    async def peek(self, job: str, run_slot: str) -> StoredRun | None:
        """Read a run without checking for lost writes. Use ``load`` before executing or requeuing it."""
        run = await self._read(StoredRun, f"job/run/{job}/{run_slot}")
        if run is not None:
            run.job = job
        return run

    async def load(self, job: str, run_slot: str) -> StoredRun | None:
        """Read a run for modification. Raises Unavailable until it is known whether the store lost writes."""
        run = await self.peek(job, run_slot)
        if run is not None and not run.finished:
            run.first_revision = run.first_revision or run.revision
            states.mark_suspect(run, await self.losses())
        return run

    async def create(self, run: StoredRun, *, notify: bool = True, persist: RetryPredicate | None = None) -> bool:
        """Add a run, or return False if its id is in use. If ``run.revision`` is set, overwrite that version."""
        archives = self.backend.limits_records and not run.unverified
        try:
            await self._enqueue(run, notify and not archives, persist)
        except VersionConflictError:
            return False
        run.first_revision = run.revision
        # Cleanup archives a run's id before deleting the run, so checking after the write cannot miss a used id.
        if archives and await self.withdraw_if_archived(run):
            return False
        if archives and notify:
            await self.announce(run)
        return True

    async def save(self, run: StoredRun, persist: RetryPredicate | None = None, message: Message | None = None) -> None:
        """Write a run. Raises VersionConflictError if it has been modified since it was read."""
        run.updated = round(self.now(), 3)
        await self._save(f"job/run/{run.job}/{slot(run.id)}", run, self._attached_text(message), persist)
        await self._notify_after_write(message)

    async def apply(
        self,
        run: StoredRun,
        transition: states.Transition,
        persist: RetryPredicate | None = None,
        cause: BaseException | None = None,
    ) -> None:
        """Apply a transition, save the run and log the change. Raises VersionConflictError like ``save``."""
        entry, had_owner, work = run.entry, run.owner is not None, run.current
        states.apply(run, transition, self.now())
        if run.finished:
            # Retention is measured from this time, so use the later clock to avoid shortening it.
            run.ended, run.entry = round(max(self.clocks()), 3), None
            interrupts = had_owner and transition.event == "cancelled"
            await self.save(run, persist, Message("cancel", run.job, slot(run.id)) if interrupts else None)
        elif run.owner is not None:
            await self.save(run, persist)
        else:
            await self._enqueue(run, True, persist)
        self.report(run, work, transition.event, cause)
        if entry is not None and entry != run.entry:
            # If this fails, a worker or the next sweep deletes the stale entry.
            with contextlib.suppress(CoordinationError):
                await self._delete(entry)

    def report(self, run: StoredRun, work: Work, event: states.Event, cause: BaseException | None = None) -> None:
        """Log a saved transition and, if the run has finished, queue it for the job's history."""
        self.note_for_history(run)
        log_transition(run, work, event, cause)

    def note_for_history(self, run: StoredRun) -> None:
        """If the run has finished, queue it for the next ``record_history`` call, which ignores duplicates."""
        if run.finished and run.parent is None:
            self.shared.unrecorded[run.job].append(states.summary(run))

    async def discard(self, run: StoredRun) -> bool:
        """Delete a run and its queue entry, unless the run has been modified since it was read."""
        deleted = await self._delete(f"job/run/{run.job}/{slot(run.id)}", run.revision)
        if deleted and run.entry is not None:
            await self._delete(run.entry)
        return deleted

    async def runs(self, job: str) -> AsyncIterator[StoredRun]:
        """Yield all stored runs of a job, including finished ones. The cost grows with the job's retention."""
        async for page, _ in self._raw_pages(f"job/run/{job}/"):
            for run in readable(StoredRun, page).values():
                run.job = job
                yield run

    async def capacity_used(self) -> float:
        return await self._call(lambda backend, timeout_s: backend.records_used(timeout_s))

    # Methods that maintain the queue entries through which workers find unfinished runs.

    async def _enqueue(self, run: StoredRun, notify: bool, persist: RetryPredicate | None) -> None:
        began, now = self.monotonic(), self.now()
        due = states.ready_at(run)
        name = f"{round(max(0.0, run.wake_at or run.created) * 1e6):017d}.{run.revision}.{self.new_id()}"
        if due is None:
            run.entry = f"{keys.PARKED}{run.job}/{name}"
        else:
            run.entry = f"{keys.QUEUE}{run.job}/{name}" if due <= now + DUE_SOON_S else f"{keys.LATER}{name}/{run.job}"
        run.updated = round(now, 3)
        await self.write_entry(run, persist)
        try:
            await self.save(run, persist, ready_message(run) if notify else None)
        except VersionConflictError:
            # If the write was retried, the first request may have succeeded, and a worker may have claimed the run.
            found = None if persist is None else await self.peek(run.job, slot(run.id))
            if found is None or found.entry != run.entry:
                with contextlib.suppress(CoordinationError):
                    await self._delete(run.entry)
                raise
        if self.monotonic() - began > SLOW_WRITER_S:
            # Rewriting the entry changes its version, which also makes any concurrent deletion fail.
            while not await self.write_entry(run, persist, await self._get(run.entry)):
                pass

    async def write_entry(
        self, run: StoredRun, persist: RetryPredicate | None = None, old: Record | None = None
    ) -> bool:
        """Write the run's queue entry. Return False if an entry exists with a different version than ``old``."""
        assert run.entry is not None
        work = [
            replace(each, steps={name: replace(step, result=None) for name, step in each.steps.items()})
            for each in run.work
        ]
        copy = replace(
            run,
            entry=None,
            args=[],
            work=work,
            split=None,
            traceback=None,
            traceparent=None,
            failures=run.failures[-1:],
        )
        return await self._try_save(run.entry, Entry(copy, revision=old.version if old else 0), persist=persist)

    async def announce(self, run: StoredRun) -> None:
        """Notify the workers of a run that was created without a notification."""
        if (message := ready_message(run)) is not None:
            await self.notify(message)

    async def mark_claimed(self, entry_key: str, owner: Owner) -> None:
        """Record the run's owner in its queue entry, so that other workers can skip the run without reading it."""
        if (entry := await self._read(Entry, entry_key)) is not None:
            entry.claimed_by = owner
            await self._try_save(entry_key, entry)

    async def drop_entry(self, key: str, run: StoredRun | None, *, watch: bool = True) -> bool:
        """Delete a queue entry that its run does not refer to. Return False if a pending write may still refer to it.

        ``run`` must have been read after the entry. The entry's timestamp comes from another machine's clock, so if
        ``watch`` is true, this process must also have known about the entry for ``SLOW_WRITER_S``. Sweeps pass False,
        because they may run in short-lived scripts.
        """
        parts = EntryKey.of(key)
        if parts is None or parts.base != (0 if run is None else run.revision):
            await self._delete(key)
        elif (entry := await self._read(Entry, key)) is not None:
            if self.earliest() - entry.run.updated < PENDING_S:
                return False
            now, seen = self.monotonic(), self.shared.orphans_seen
            if len(seen) > ORPHANS_KEPT:
                seen.clear()
            if watch and now - seen.setdefault(key, now) <= SLOW_WRITER_S:
                return False
            # Read the run again, because this process may have been stalled since the last read.
            run = await self.peek(parts.job, slot(entry.run.id))
            return (run is None or run.entry != key) and await self._delete(key, entry.revision)
        return True

    def queue(self, job: str = "") -> AsyncIterator[tuple[list[Entry], bool]]:
        """Yield the queue of one job or all jobs in pages, each with a flag that marks the last page."""
        return self._entries(f"{keys.QUEUE}{job}/" if job else keys.QUEUE)

    async def has_due_item(self, job: str, version: int) -> bool:
        """Return whether the queue's first page has a retry of a loop item that this job version can start now."""
        async for entries, _ in self.queue(job):
            runs = [each.run for each in entries if each.run.parent is not None and each.run.version <= version]
            return any((run.wake_at or 0.0) <= self.now() for run in runs)
        return False

    def later(self) -> AsyncIterator[tuple[list[Entry], bool]]:
        return self._entries(keys.LATER)

    def is_due_after(self, entry: str, time: float) -> bool:
        """Return whether this entry and all that follow it in a listing are due after ``time``."""
        parts = EntryKey.of(entry)
        return self.backend.lists_in_order and parts is not None and parts.time > time

    async def open_entries(self, job: str = "", problems: UnreadableRecords | None = None) -> list[Entry]:
        """Return the entries of all unfinished runs of one job or all jobs. Entries can be duplicated or stale."""
        own = f"{job}/" if job else ""
        # A run can move into or out of the queue during the listing, so list the queue both first and last.
        prefixes = (keys.QUEUE + own, keys.LATER, keys.PARKED + own, keys.QUEUE + own)
        found = {
            each.key: each for at in prefixes async for page, _ in self._entries(at, problems, job) for each in page
        }
        return list(found.values())

    async def _entries(
        self, prefix: str, problems: UnreadableRecords | None = None, job: str = ""
    ) -> AsyncIterator[tuple[list[Entry], bool]]:
        async for page, last in self._raw_pages(prefix):
            unreadable: UnreadableRecords = []
            own = [each for each in page if not job or getattr(EntryKey.of(each[0]), "job", "") == job]
            entries = []
            for key, entry in readable(Entry, own, unreadable).items():
                if (parts := EntryKey.of(key)) is not None and entry.run.id:
                    entry.key = entry.run.entry = key
                    entry.run.job = parts.job
                    entries.append(entry)
            if problems is not None:
                problems += [(parts.job, error) for key, error in unreadable if (parts := EntryKey.of(key))]
            yield entries, last

    # The archive of finished run ids. Each bucket has a format byte, then each run's id hash, end time and cancel flag.

    async def archived(self, job: str, id: str) -> tuple[float, bool] | None:
        """Return an archived run's end time and whether it was cancelled, or None if it is not in the archive."""
        if not self.backend.limits_records:
            return None
        key, digest = keys.bucket(job, id)
        found = await self._get(key)
        return _unpack(key, found.value).get(digest) if found else None

    async def withdraw_if_archived(self, run: StoredRun) -> bool:
        """Delete a new run if the archive shows that its id was already used, and return whether that was the case."""
        if run.parent is not None or await self.archived(run.job, run.id) is None:
            return False
        await self.discard(run)
        return True

    async def archive(self, run: StoredRun) -> None:
        key, digest = keys.bucket(run.job, run.id)
        added = {digest: (math.ceil(run.ended or 0), run.state == "cancelled")}
        while True:
            found = await self._get(key)
            if await self._put_bucket(
                key, {**(_unpack(key, found.value) if found else {}), **added}, found.version if found else 0
            ):
                return

    async def expire_archive(self, job: str, before: float) -> None:
        async for page, _ in self._raw_pages(f"job/archive/{job}/"):
            for key, record in page:
                runs = _unpack(key, record.value)
                if len(kept := {digest: run for digest, run in runs.items() if run[0] >= before}) < len(runs):
                    await self._put_bucket(key, kept, record.version)

    async def _put_bucket(self, key: str, runs: dict[bytes, tuple[int, bool]], revision: int) -> bool:
        data = _ARCHIVE_FORMAT + b"".join(_ARCHIVED.pack(digest, *run) for digest, run in runs.items())
        try:
            await self._write(Write(key.encode(), data if runs else None, None, revision))
        except VersionConflictError:
            return False
        return True

    # Decisions about in-doubt steps, and records of steps that may have run twice.

    async def resolution(self, run: StoredRun, key: str, token: int) -> Resolution | None:
        return await self._read(Resolution, keys.resolution_key(run, key, token))

    async def resolve(self, run: StoredRun, key: str, token: int, resolution: Resolution) -> Resolution:
        """Record whether a step's call took effect, unless that is already recorded. Return the stored outcome."""
        while not await self._try_save(keys.resolution_key(run, key, token), replace(resolution, revision=0)):
            if (first := await self.resolution(run, key, token)) is not None:
                return first
        return resolution

    async def resolutions(self, run: StoredRun) -> list[Resolution]:
        """Return the outcomes that were reported for the run's pending step calls but have not been applied yet."""
        steps = run.current.steps.values()
        found = [await self.resolution(run, step.key, each.token) for step in steps for each in step.intents]
        return [each for each in found if each is not None]

    async def wake_if_resolved(self, job: str, id: str) -> None:
        """Requeue a run if its pending step's outcome is now known. For a claimed run, its worker does this later."""
        while (run := await self.load(job, slot(id))) is not None:
            idle = run.owner is None and not run.finished and run.state in states.SOURCES["resolved"]
            if not idle or (transition := states.resolved(run, await self.resolutions(run))) is None:
                return
            with contextlib.suppress(VersionConflictError):
                await self.apply(run, transition)
                return

    async def expire_resolutions(self, job: str, before: float, open_instances: set[str]) -> None:
        prefix = f"job/resolution/{job}/"
        for key, resolution in (await self._list(Resolution, prefix)).items():
            if resolution.at < before and key.removeprefix(prefix).partition("/")[0] not in open_instances:
                await self._delete(key)

    async def add_duplicate(self, duplicate: Duplicate) -> None:
        await self._try_save(f"job/duplicate/{duplicate.job}/{duplicate.key}", replace(duplicate, revision=0))

    async def duplicates(self, job: str = "") -> list[Duplicate]:
        found = await self._list(Duplicate, f"job/duplicate/{job}/" if job else "job/duplicate/")
        return sorted(found.values(), key=lambda each: each.call.sent)

    async def delete_duplicate(self, duplicate: Duplicate) -> None:
        await self._delete(f"job/duplicate/{duplicate.job}/{duplicate.key}", duplicate.revision)

    # Per-job records. ``write`` returns False if the record has been modified since it was read.

    async def read(self, kind: type[S], job: str) -> S | None:
        return await self._read(kind, keys.FOLDERS[kind] + name_slot(job))

    async def read_all(self, kind: type[S], problems: UnreadableRecords | None = None) -> dict[str, S]:
        """Read one type of record for all jobs, keyed by ``name_slot``."""
        unreadable: UnreadableRecords = []
        folder = keys.FOLDERS[kind]
        found = await self._list(kind, folder, unreadable)
        if problems is not None:
            problems += [(key.removeprefix(folder), error) for key, error in unreadable]
        return {key.removeprefix(folder): record for key, record in found.items() if key != keys.DECLARED}

    async def write(
        self, job: str, record: Registration | Cursor | JobHistory | Swept, persist: RetryPredicate | None = None
    ) -> bool:
        return await self._try_save(keys.FOLDERS[type(record)] + name_slot(job), record, persist=persist)

    async def register(self, wanted: Registration) -> None:
        """Write a job's registration, unless an identical one is already stored."""
        while (found := await self.read(Registration, wanted.name)) != wanted:
            if await self.write(
                wanted.name,
                replace(wanted, revision=found.revision if found else 0, unknown=found.unknown if found else None),
            ):
                return

    async def forget(self, job: str, *, keep_control: bool = False) -> None:
        """Delete a job's registration and other per-job records, but not its runs."""
        for kind, folder in reversed(keys.FOLDERS.items()):
            if kind is not Control:
                await self._delete(folder + name_slot(job))
            elif not keep_control and await self._delete(
                folder + name_slot(job), message=self._attached_text(Message("control"))
            ):
                await self._controls_written()

    async def record_history(self, job: str) -> None:
        """Add the runs that this process has finished to the job's history."""
        pending = self.shared.unrecorded[job]
        while runs := list(pending):
            history = await self.read(JobHistory, job) or JobHistory()
            for run in runs:
                history.add(run)
            if await self.write(job, history):
                for run in runs:
                    with contextlib.suppress(ValueError):
                        pending.remove(run)

    # Methods that read and write operator commands, such as pausing a job.

    async def refresh_controls(self, max_age_s: float = 0.0) -> None:
        """Reload the operator commands (pauses, restores, etc.) if the cache is stale or older than ``max_age_s``."""
        shared, began = self.shared, self.monotonic()
        changes = shared.changes
        if began - shared.read_at < max_age_s and changes == shared.changes_seen:
            return
        controls: dict[str, Control] = {}
        declared: tuple[Loss, ...] = ()
        async for page, _ in self._raw_pages(keys.CONTROL):
            controls.update(readable(Control, [each for each in page if each[0] != keys.DECLARED]))
            for key, record in page:
                if key == keys.DECLARED:
                    declared = _losses_in(decode(DeclaredLosses, key, record.value, record.version))
        if (began, changes) >= (shared.read_at, shared.changes_seen):
            shared.controls = {key.removeprefix(keys.CONTROL): control for key, control in controls.items()}
            shared.declared, shared.read_at, shared.changes_seen = declared, began, changes

    def control(self, job: str) -> Control:
        """Return the cached operator commands for a job, such as pauses. The result must not be modified."""
        return self.shared.controls.get(name_slot(job)) or Control()

    async def change_control(self, job: str, change: Callable[[Control], object]) -> None:
        while True:
            control = await self.read(Control, job) or Control()
            change(control)
            if await self._try_save(keys.CONTROL + name_slot(job), control, self._attached_text(Message("control"))):
                return await self._controls_written()

    async def declare_loss(self, since: float, copy: bool) -> None:
        while True:
            found = await self._read(DeclaredLosses, keys.DECLARED) or DeclaredLosses()
            for each in found.losses:
                each.first_version = each.first_version or found.revision
            found.losses = [*found.losses, DeclaredLoss(since, self.now(), copy)][-DECLARED_KEPT:]
            if await self._try_save(keys.DECLARED, found, self._attached_text(Message("control"))):
                return await self._controls_written()

    async def _controls_written(self) -> None:
        self.shared.changes += 1
        await self._notify_after_write(Message("control"))

    async def losses(self) -> list[Loss]:
        """Return the periods of possible data loss, oldest first. Raises Unavailable until the backend knows them."""
        noticed = self.backend.known_losses()
        if noticed is None:
            noticed = await self._call(lambda backend, timeout_s: backend.losses(timeout_s))
        return sorted((*noticed, *self.shared.declared), key=lambda loss: loss.until)

    # Methods that register workers and check which ones are alive.

    def new_worker_name(self) -> str:
        return keys.WORKER_LEASE + self.new_id()

    async def workers(self) -> dict[str, WorkerRecord]:
        """Return the worker records by lease name, including those of dead workers that have not been deleted yet."""
        return {each.lease.name: each for each in (await self._list(WorkerRecord, "job/worker/")).values()}

    async def live_workers(self) -> set[str]:
        """Return the lease names of the live workers. A name missing here does not prove that its lease has ended."""
        return {lease.name for lease in await self._leases(keys.WORKER_LEASE)}

    async def is_held(self, owner: Owner) -> bool:
        """Return whether the owner's lease is listed as held. False does not prove that the lease has ended."""
        state = await self._call(lambda backend, timeout_s: backend.state(owner.name.encode(), True, timeout_s))
        return any(leader.token == owner.token for leader in state.leaders)

    async def advertise(self, worker: WorkerRecord) -> None:
        key, message = keys.worker_key(worker.lease.name), Message("workers")
        while not await self._try_save(key, worker, self._attached_text(message)):
            found = await self._get(key)
            worker.revision = found.version if found else 0
        await self._notify_after_write(message)

    async def remove_worker(self, name: str) -> None:
        """Delete the record of a worker whose lease has ended, and notify the other workers."""
        message = Message("died", name=name)
        if await self._delete(keys.worker_key(name), message=self._attached_text(message)):
            await self._notify_after_write(message)

    # Methods that send notifications to the workers.

    async def notify(self, message: Message) -> None:
        """Send a notification that is not attached to another write."""
        backend, text = self.backend, str(message)
        if backend.carries_messages or backend.promises.watches:
            # A watch may only see a record's latest value, so consecutive messages are written to different keys.
            shared = self.shared
            shared.notify_key = (shared.notify_key or int(self.random() * NOTIFY_KEYS)) % NOTIFY_KEYS + 1
            key = f"{NOTIFY}{shared.notify_key}"
            with contextlib.suppress(CoordinationError):
                await self._write(Write(key.encode(), text.encode(), None, None, self._attached_text(message)))
        else:
            for listener in list(self.shared.listeners):
                backend.loop.post(listener, text)

    def _attached_text(self, message: Message | None) -> str:
        return str(message) if message is not None and self.backend.carries_messages else ""

    async def _notify_after_write(self, message: Message | None) -> None:
        """Send ``message`` separately after a write, if the backend cannot attach messages to writes."""
        if message is not None and not self.backend.carries_messages:
            await self.notify(message)


def _losses_in(found: DeclaredLosses) -> tuple[Loss, ...]:
    return tuple(Loss(each.since, each.until, each.first_version or found.revision, each.copy) for each in found.losses)


def _unpack(key: str, data: bytes) -> dict[bytes, tuple[int, bool]]:
    if data[:1] != _ARCHIVE_FORMAT or len(data) % _ARCHIVED.size != 1:
        raise Unreadable(f"the record {key!r} is not an archive that this release can read", "upgrade this process")
    return {digest: (ended, cancelled) for digest, ended, cancelled in _ARCHIVED.iter_unpack(data[1:])}
