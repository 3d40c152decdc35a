"""Writes the report of this process from the backend's I/O thread. Each backend has one ``ReportWriter``.

A process creates its report only after it has moved the reports of ended processes into the archive, and one that
closes before then adds to the archive directly. So reports cannot pile up, however briefly processes live.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from itertools import chain
from typing import Final

from tenure.core.backend import Backend, Write
from tenure.core.long_waits import LONG_CALL_S, Reminders, log_long_call
from tenure.core.requests import Requests
from tenure.electors.reports import records as reports
from tenure.electors.reports.local_entry import OFFSET_TOLERANCE_S, LocalEntry
from tenure.electors.reports.mishaps import bug_warning, log_not_published, spawn_logged
from tenure.electors.reports.records import ElectionEntry, Header
from tenure.electors.reports.step_downs import StepDownPoll
from tenure.runtime.env import Timer
from tenure.runtime.errors import CoordinationError, VersionConflictError

# After ``WRITE_BURST`` writes in quick succession, changes are published once in ``WRITE_GAP_S``.
WRITE_GAP_S: Final = 1.0
WRITE_BURST: Final = 3
# The use of an elector's name is published after this delay, together with all other uses meanwhile. So an elector that
# runs a thousand times a second causes no more writes than one that runs once in ten seconds.
ELECTOR_DELAY_S: Final = 10.0
RETRY_S: Final = 2.0
# How long a closing coordinator waits for the backend to accept the last write. A known outage skips it.
LAST_WRITE_S: Final = 0.3
TIDY_EVERY_S: Final = 600.0
TIDY_REPORTS_MAX: Final = 8


class ReportWriter:
    """The report of one backend in one process. Other threads may only use ``post``, ``use`` and ``long_calls``."""

    def __init__(self, backend: Backend) -> None:
        # A strong reference from a timer would keep an unreferenced coordinator open.
        self._backend = weakref.ref(backend)
        self.loop = backend.loop
        self._key = reports.PROCESSES + self.loop.entropy(8).hex().encode()
        self._local_entries: dict[tuple[str, str, str], LocalEntry] = {}
        self._trim_at = 2 * reports.ENDED_ELECTIONS_KEPT
        self.uses: dict[str, ElectionEntry] = {}
        self.long_calls = Reminders(self.loop, LONG_CALL_S, log_long_call)
        self._uses_changed = False
        self._changed = False
        self._writing: asyncio.Task[None] | None = None
        self._timer: Timer | None = None
        self._due = float("inf")
        self._next_write = float("-inf")
        self._next_tidy = float("-inf")
        self._after_write: list[Callable[[], object]] = []
        self._has_record = False
        self._failing = False
        self._offset = float("inf")
        self._written_at = float("-inf")
        self._epoch = 0
        self._granting = 0.0
        self._resumed = 0.0
        self.step_downs = StepDownPoll(backend)

    def post(self, work: Callable[..., object], *args: object) -> None:
        if not (self.loop.forked or self.loop.closing):
            self.loop.post(self._apply, work, args)

    def use(self, entry: ElectionEntry) -> None:
        """Record the use of an elector name. This wakes the I/O thread only once for each write."""
        uses = self.uses
        uses[entry.name] = entry
        if len(uses) > 2 * reports.ELECTOR_NAMES_KEPT:
            all_uses = uses.copy()
            for name in all_uses.keys() - {each.name for each in reports.worth_keeping(all_uses.values())}:
                uses.pop(name, None)
        if not self._uses_changed:
            self._uses_changed = True
            self.post(self._publish_in, ELECTOR_DELAY_S)

    # The remaining methods run on the I/O thread.

    def _apply(self, work: Callable[..., object], args: tuple[object, ...]) -> None:
        if not self.loop.closing:
            self.loop.open_calls[self] = None
            work(*args)

    def change(self, described: ElectionEntry, method: Callable[..., object], *args: object) -> None:
        """Call a method of the entry that ``described`` identifies, and publish the result."""
        key = described.name, described.kind, described.node_id
        local = self._local_entries.get(key) or self._local_entries.setdefault(key, LocalEntry(described))
        try:
            method(local, self.loop.clock(), *args)
        except Exception as error:
            local.note_bug(self.loop.clock(), bug_warning(error))
        if len(self._local_entries) > self._trim_at:
            kept = set(map(id, reports.worth_keeping(each.entry for each in self._local_entries.values())))
            self._local_entries = {key: each for key, each in self._local_entries.items() if id(each.entry) in kept}
            self._trim_at = len(self._local_entries) + reports.ENDED_ELECTIONS_KEPT
        self._changed = True
        self._publish_in(0.0)

    def after_write(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` when the changes so far have been written. It is dropped if that write fails."""
        self._after_write.append(callback)
        self._changed = True
        if not self._failing:
            # Somebody is waiting, so the usual gap between writes does not apply.
            self._next_write = min(self._next_write, self.loop.clock())
        self._publish_in(0.0)

    async def _pause(self) -> None:
        """Let the I/O thread do other work. Unlike ``asyncio.sleep(0)``, this is visible to a ``ManualClock``."""
        if not self.loop.closing:
            resumed = asyncio.Event()
            self.loop.wake_soon(resumed.set)
            await resumed.wait()

    def _publish_in(self, delay_s: float) -> None:
        now = self.loop.clock()
        due = max(now + delay_s, self._next_write)
        if (self._writing is not None and not self._writing.done()) or due >= self._due:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._due = due
        if due > now:
            self._timer = self.loop.call_later(due - now, self._begin_write)
        else:
            self.loop.wake_soon(self._begin_write)

    def _begin_write(self) -> None:
        self._timer = None
        self._due = float("inf")
        if (backend := self._backend()) is not None and not self.loop.closing:
            self._writing = spawn_logged(
                self.loop, self._publish(Requests(backend, backend.timeout_s, background=True))
            )

    async def _publish(self, requests: Requests) -> None:
        loop = self.loop
        try:
            await self._write(requests)
            self._failing = False
            self._next_write = max(self._next_write, loop.clock() - (WRITE_BURST - 1) * WRITE_GAP_S) + WRITE_GAP_S
        except CoordinationError as error:
            log_not_published(error)
            self._failing = self._changed = True
            self._granting = 0.0
            self._next_write = loop.clock() + RETRY_S
        except Exception as error:
            self._next_write = loop.clock() + reports.HEARTBEAT_S
            await self._write_bug(requests, bug_warning(error))
        finally:
            loop.wake_soon(self._plan_next)

    async def _write_bug(self, requests: Requests, warning: str) -> None:
        """Write a report that has only the participants and a warning, with as little code as possible."""
        with contextlib.suppress(CoordinationError):
            now = await reports.backend_time(requests)
            running = [local.entry for local in self._local_entries.values() if local.entry.active]
            entries = [
                ElectionEntry(each.name, each.kind, each.node_id, now, each.active, warning=warning, warned=now)
                for each in running
            ]
            if entries:
                value = await reports.encoded(Header(reports.FORMAT, now), entries)
                self._has_record = True
                await requests.write_record(Write(self._key, value, None, None))

    def _plan_next(self) -> None:
        if self._changed:
            self._publish_in(0.0)
        if self._uses_changed:
            self._publish_in(ELECTOR_DELAY_S)
        if self._is_active():
            self._publish_in(reports.HEARTBEAT_S)

    def _is_active(self) -> bool:
        return any(local.entry.active for local in self._local_entries.values())

    async def _write(self, requests: Requests) -> None:
        clock = self.loop.clock
        if clock() >= self._next_tidy:
            more = await self._tidy(requests)
            self._next_tidy = clock() + (reports.HEARTBEAT_S if more else TIDY_EVERY_S)
        if self._epoch != requests.backend.epoch_changes() or clock() - self._written_at > reports.SILENT_S:
            self._epoch = requests.backend.epoch_changes()
            self._granting = 0.0
            if self._has_record:
                self._resumed = clock()
        if not self._granting and self._is_active() and await requests.ready():
            self._granting = clock()
        await self._write_report(requests)
        self._written_at = clock()
        await self._read_clock(requests)

    async def _read_clock(self, requests: Requests) -> float:
        now = await reports.backend_time(requests)
        if abs(now - self.loop.clock() - self._offset) > OFFSET_TOLERANCE_S:
            self._offset = now - self.loop.clock()
        return now

    async def _entries(self) -> list[ElectionEntry]:
        self._changed = self._uses_changed = False
        now = self.loop.clock()
        entries = []
        for number, local in enumerate(list(self._local_entries.values()), 1):
            entries.append(reports.shifted(local.current(now), self._offset))
            if not number % reports.ENTRIES_PER_PAUSE:
                await self._pause()
        return [*entries, *(reports.shifted(each, self._offset) for each in self.uses.copy().values())]

    async def _write_report(self, requests: Requests) -> None:
        callbacks, self._after_write = self._after_write, []
        entries = reports.worth_keeping(await self._entries())
        at = self.loop.clock() + self._offset
        granting = self._granting and self._granting + self._offset
        resumed = self._resumed and self._resumed + self._offset
        header = Header(reports.FORMAT, round(at, 3), self.loop.closing, round(granting, 3), round(resumed, 3))
        value = await reports.encoded(header, entries, self._pause)
        self._has_record = True
        await requests.write_record(Write(self._key, value, None, None))
        for callback in callbacks:
            # The event loop that it wakes may have been closed.
            with contextlib.suppress(RuntimeError):
                callback()

    async def _tidy(self, requests: Requests) -> bool:
        """Move some reports of ended processes into the archive, and return whether more remain."""
        found = await reports.list_reports(requests)
        now = await self._read_clock(requests)
        over = [each for each in found if each.key != self._key and each.is_over(now) and not each.is_of_later_release]
        if moved := over[:TIDY_REPORTS_MAX]:
            # A conflict means that another process is doing the same, or that the report's process has come back.
            with contextlib.suppress(VersionConflictError):
                archive = await requests.read_record(reports.ARCHIVE)
                entries = chain.from_iterable(each.entries(now) for each in moved)
                if value := await reports.archived(archive, entries, now, self._pause):
                    await requests.write_record(reports.replacing(reports.ARCHIVE, archive, value))
                    for each in moved:
                        await requests.write_record(Write(each.key, None, None, each.version, purge=True))
        return len(over) > len(moved)

    def close(self) -> None:
        """Publish that all participants have closed. The coordinator calls this when it starts to close."""
        self.step_downs.close()
        for pending in (self._writing, self._timer):
            if pending is not None:
                pending.cancel()
        # The traceback of a cancelled task would keep the backend alive.
        self._writing = None
        for local in self._local_entries.values():
            if local.entry.active:
                local.close(self.loop.clock())
        backend = self._backend()
        if backend is not None and not self._failing and not self.loop.error():
            self.loop.last_tasks.append(spawn_logged(self.loop, self._write_last(backend)))

    async def _write_last(self, backend: Backend) -> None:
        until = self.loop.clock() + LAST_WRITE_S

        def in_time_left() -> Requests:
            return Requests(backend, max(0.001, until - self.loop.clock()))

        with contextlib.suppress(CoordinationError):
            if self._has_record:
                await self._write_report(Requests(backend, LAST_WRITE_S))
                return
            while self.loop.clock() < until:
                archive = await in_time_left().read_record(reports.ARCHIVE)
                now = await self._read_clock(in_time_left())
                # The write gets the time that is left now, before the archive is encoded. On a busy machine, encoding a
                # large archive may take all of ``LAST_WRITE_S``, and the write would otherwise never have a chance.
                requests = in_time_left()
                with contextlib.suppress(VersionConflictError):
                    if added := (await reports.archived(archive, await self._entries(), now)):
                        await requests.write_record(reports.replacing(reports.ARCHIVE, archive, added))
                    return


_writers: Final[weakref.WeakKeyDictionary[Backend, ReportWriter]] = weakref.WeakKeyDictionary()


def writer_of(backend: Backend) -> ReportWriter:
    return _writers.get(backend) or _writers.setdefault(backend, ReportWriter(backend))
