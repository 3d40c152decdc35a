"""Puts the entries of another scheduler into the list of all jobs, and follows what operators want of them."""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime
from typing import Final, NamedTuple

from tenure.core.coordinator import Coordinator
from tenure.core.errors import CoordinationError
from tenure.core.jobs.ledger import Store
from tenure.core.jobs.registry import PREFIX, About, Kind, about_key, register
from tenure.core.jobs.schedules import Control, Outcome, RunLog, control_key, log_key, ms_of
from tenure.core.lease import Lease
from tenure.core.runtime.steps import without_loop

log = logging.getLogger(__name__)

# How often the leader looks for requests, and writes down what has run.
LOOK_S: Final = 2.0
SHARE: Final = 0.2
TIMEOUT_S: Final = 1.0
# An estimate of the next time that moves by less is not written again.
NEXT_STEP_MS: Final = 1000
NOTES_MAX: Final = 10_000


class Entry(NamedTuple):
    """One periodic entry. ``run`` hands it out once; None: it cannot run now."""

    name: str
    times: str
    next_run: datetime | None
    run: Callable[[], object] | None


Entries = Callable[[list[str]], Iterable[Entry]]
"""Gets the names that are in the list now, and returns the entries that exist."""


class _Note(NamedTuple):
    name: str
    due_ms: int
    began_ms: int
    ended_ms: int
    outcome: Outcome
    error: BaseException | None


class Listing:
    """The entries of the scheduler that leads ``owner``. Only ``paused`` makes the scheduler wait: the rest happens on a thread.

    Args:
        usual: whether ``owner`` is the default name. Otherwise it stands before each entry's name, which keeps applications apart.
    """

    def __init__(self, coordinator: Coordinator, kind: Kind, owner: str, entries: Entries, *, usual: bool) -> None:
        self._coordinator, self._kind, self._owner, self._entries = coordinator, kind, owner, entries
        self._store = Store(coordinator.blocking, TIMEOUT_S)
        self._prefix = "" if usual else f"{owner}:"
        self._notes: deque[_Note] = deque(maxlen=NOTES_MAX)
        self._changed = threading.Event()
        self._lease: Lease | None = None
        self._writing = threading.Lock()
        # By name, what is written. None: it was not read yet.
        self._times: dict[str, str | None] | None = None
        self._next_ms: dict[str, float] = {}

    def paused(self, name: str) -> bool:
        """Raises CoordinationError if the nodes do not answer."""
        name = self._prefix + name
        return Control.read(name, without_loop(self._store.get(control_key(name)))).paused

    def note(
        self, name: str, due: datetime, began: datetime, ended: datetime, outcome: Outcome, error: BaseException | None
    ) -> None:
        """Add a run to the history, soon."""
        self._notes.append(_Note(self._prefix + name, ms_of(due), ms_of(began), ms_of(ended), outcome, error))

    def changed(self) -> None:
        """An entry was added or changed."""
        self._changed.set()

    def lead(self, lease: Lease) -> None:
        """Keep the list while ``lease`` lasts. Idempotent."""
        if lease is not self._lease:
            self._lease = lease
            threading.Thread(target=self._keep, args=(lease,), name="tenure-listing", daemon=True).start()

    def finish(self, ending: Lease | None = None) -> None:
        """Write down the last runs, and end the thread. ``ending``: only if it works under this lease."""
        lease = self._lease
        if lease is not None and ending in (None, lease):
            self._lease = None
            self._changed.set()
            if self._notes and lease.confidence == "held":
                self._guarded(lambda: self._write_notes(lease))

    def _keep(self, lease: Lease) -> None:
        self._times, self._next_ms, clock = None, {}, self._coordinator.monotonic
        while self._lease is lease and lease.confidence != "lost":
            self._changed.clear()
            began = clock()
            self._guarded(lambda: self._look(lease))
            # However often entries change, this takes a small part of the time.
            lease.lost.wait(min((clock() - began) / SHARE, LOOK_S))
            self._changed.wait(max(LOOK_S, self._coordinator.promises.poll_interval))

    def _guarded(self, work: Callable[[], object]) -> None:
        try:
            with self._writing:
                work()
        except Exception as error:
            if not self._coordinator.closed:
                log.info(
                    "job.retry name=%s error=%s",
                    self._owner,
                    error,
                    exc_info=None if isinstance(error, CoordinationError) else error,
                )

    def _look(self, lease: Lease) -> None:
        if (listed := self._times) is None:
            found = [about for _, about in without_loop(self._store.all(About, PREFIX))]
            listed = self._times = {about.name: about.times for about in found if about.owner == self._owner}
        entries = {
            self._prefix + entry.name: entry
            for entry in self._entries([name.removeprefix(self._prefix) for name in listed])
        }
        for name in listed.keys() - entries.keys():
            self._forget(name)
            del listed[name]
        for name, entry in entries.items():
            if listed.get(name) != entry.times and self._lease is lease:
                without_loop(register(self._store, About(name, self._kind, entry.times, owner=self._owner)))
                listed[name] = entry.times
        self._write_notes(lease)
        steered = dict(self._coordinator.records.list("schedule/", timeout=TIMEOUT_S))
        began = self._coordinator.history_began
        for name, entry in entries.items():
            if self._lease is not lease:
                return
            next_ms = None if entry.next_run is None else ms_of(entry.next_run)
            if abs((next_ms or 0) - self._next_ms.get(name, math.inf)) > NEXT_STEP_MS:
                self._change(name, lambda before, next_ms=next_ms: replace(before, next_ms=next_ms))  # type: ignore[misc]
                self._next_ms[name] = next_ms or 0
            control = steered.get(control_key(name))
            # A request that came with a backup may have been followed since.
            if control is not None and entry.run is not None and began(control.version) == began(lease.token):
                self._follow(name, Control.read(name, control).requested_ms, entry.run, lease)

    def _follow(self, name: str, requested_ms: int, run: Callable[[], object], lease: Lease) -> None:
        """Write down that the request is followed, and then run. So it runs at most once."""
        lease.check()
        if requested_ms and self._change(
            name, lambda before: replace(before, followed_ms=max(requested_ms, before.followed_ms or 0))
        ):
            run()

    def _forget(self, name: str) -> None:
        self._next_ms.pop(name, None)
        # A pause stays, for an entry that comes back.
        if without_loop(self._store.get(control_key(name))) is None:
            self._coordinator.records.delete(log_key(name), timeout=TIMEOUT_S)
        self._coordinator.records.delete(about_key(name), timeout=TIMEOUT_S)

    def _write_notes(self, lease: Lease) -> None:
        by_name: dict[str, list[_Note]] = {}
        while self._notes:
            note = self._notes.popleft()
            by_name.setdefault(note.name, []).append(note)
        for name in by_name.keys() & (self._times or {}).keys():

            def with_runs(runs: RunLog, notes: list[_Note] = by_name[name]) -> RunLog:
                for note in notes:
                    runs = runs.begin(note.due_ms, note.due_ms, note.began_ms, lease.node_id, lease.token)
                    runs = runs.end(note.ended_ms, note.outcome, note.error)
                return runs

            self._change(name, with_runs)

    def _change(self, name: str, change: Callable[[RunLog], RunLog]) -> bool:
        """Returns whether anything has changed. Of two leaders at once, one gets VersionConflictError."""
        record = without_loop(self._store.get(log_key(name)))
        before = RunLog.read(name, record)
        before = replace(before, followed_ms=before.followed_ms or 0)
        if (after := change(before)) == before:
            return False
        self._coordinator.records.put(
            log_key(name), after.encode(), expected_version=record.version if record else 0, timeout=TIMEOUT_S
        )
        return True
