"""Starts the runs that wait for a resource of their own, as soon as it is free. Runs on the I/O thread.

Such a run is stored as waiting, with a distant due time, so that no worker keeps taking it. Each worker has one line of
runs for each busy name, and one place in the wait queue of that name's lease. A release therefore wakes one worker,
which starts one run.

The lines are only hints, because a run is read again and claimed as usual. Workers also list the waiting runs now and
then, so a line may be dropped whenever something goes wrong, and no run depends on the worker that postponed it.
"""

from __future__ import annotations

import bisect
import functools
from collections import defaultdict
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

from tenure.core.index import TAKE_MAX
from tenure.electors.context import AnyLease
from tenure.jobs.attempt.claim import Worker
from tenure.jobs.attempt.runners import Runner
from tenure.jobs.definition import Definition
from tenure.jobs.execution.executor import Disposition, holding, may_claim
from tenure.jobs.execution.resources import RECHECK_S, attempt_with_own_resources, postpone
from tenure.jobs.execution.slots import Slot
from tenure.jobs.model.records import LATE_AFTER_S, StoredRun
from tenure.jobs.storage import queues, readable_runs

# The pause between two listings is at least this long, and grows with their size, so their rate of requests is bounded.
LISTING_PAUSE_S: Final = 4.0
PAUSE_PER_PAGE_S: Final = 1.0

Entry = tuple[float, str]
"""When a run was created, and its key."""


class Served(Protocol):
    """The interface that the lines need from their ``ServedJob``."""

    job: Definition
    runner: Runner

    def active_worker(self) -> Worker | None: ...
    def new_slot(self) -> Slot: ...
    def dispatch(self) -> None: ...
    def track(self, work: Coroutine[Any, Any, Any], done: Callable[[Any], object]) -> None: ...


class Lines:
    """One worker's lines for one job. Each line either needs a slot, or has a task that works on it."""

    def __init__(self, served: Served) -> None:
        self._served = served
        self._job = served.job
        self._lines: dict[str, list[Entry]] = {}
        self.needing_slot: dict[str, None] = {}
        self._in_progress: set[str] = set()
        # The names for which a run has waited in vain while it held another. Later runs join their lines at once.
        self._long_held: set[str] = set()
        self.list_at = 0.0
        self._is_listing = False

    def _worker(self) -> Worker | None:
        """Return the worker, unless it must not start runs now."""
        is_paused = self._job.io.control(self._job.name).blocks_run(self._job.options.version)
        return None if is_paused else self._served.active_worker()

    async def attempt(self, worker: Worker, run: StoredRun, slot: Slot, granted: AnyLease | None = None) -> Disposition:
        """Make an attempt, or else put the run in the line of the name that is taken."""
        if run.key in self._in_progress and granted is None:
            # Its reservation has ended before its claim. A slow function must not occupy one slot after another.
            return Disposition("not_now")
        self._in_progress.add(run.key)
        try:
            # A run that has had its turn in one line does not queue again for a name that is free.
            known_busy = self._lines if granted is None else self._long_held
            outcome = await attempt_with_own_resources(self._job, worker, self._served.runner, run, granted, known_busy)
        finally:
            self._in_progress.discard(run.key)
        if outcome.busy:
            slot.free()
            await postpone(self._job, run, outcome.busy, self._delay_s(run, outcome.busy))
            self._add(outcome.busy, (run.created, run.key))
            if granted is not None and outcome.busy > granted.name:
                self._long_held.add(outcome.busy)
        return outcome

    def _delay_s(self, run: StoredRun, name: str) -> float:
        """Return when the run is due for a worker that has no lines, such as one of an earlier deployment.

        The health check only reads the runs that are due soonest. It sees the first of each line, and any other run
        for some time after that has become late.
        """
        if not (line := self._lines.get(name)) or (run.created, run.key) <= line[0]:
            return RECHECK_S
        waited_s = 0.0 if run.wait is None else self._job.io.now() - run.wait.since
        return 2 * max(LATE_AFTER_S, waited_s)

    def _add(self, name: str, entry: Entry) -> None:
        if name not in self._lines:
            self._lines[name] = [entry]
            self._start(name, self._wait_for_grant(name))
        elif (line := self._lines[name])[(place := bisect.bisect_left(line, entry)) : place + 1] != [entry]:
            line.insert(place, entry)

    # Methods that start the first run of a line. The coroutines return whether the line should be kept.

    def start_next(self) -> None:
        """Give a free slot to the line that has needed one for longest."""
        del self.needing_slot[name := next(iter(self.needing_slot))]
        slot = self._served.new_slot()
        self._start(name, self._try_at_once(name, slot), slot)

    def _start(self, name: str, work: Coroutine[Any, Any, bool], slot: Slot | None = None) -> None:
        def ended(is_kept: bool | None) -> None:
            if is_kept and self._lines[name]:
                self.needing_slot[name] = None
            else:
                del self._lines[name]
                self._long_held.discard(name)
            if slot is not None:
                slot.free()
            self._served.dispatch()

        self._served.track(work, ended)

    async def _try_at_once(self, name: str, slot: Slot) -> bool:
        async with holding(self._job, [name], 0.0) as held:
            if held:
                return await self._attempt_first(held[0], slot)
        slot.free()
        return await self._wait_for_grant(name)

    async def _wait_for_grant(self, name: str) -> bool:
        """Wait for the name without a slot. It is then only kept for a moment if all slots are busy."""
        if (worker := self._worker()) is None:
            return False
        is_wanted = functools.partial(self._is_wanted, name)
        async with holding(self._job, [name], worker.resource_wait_s, is_wanted) as held:
            if not held:
                return False
            if self._job.local.breaker.is_open:
                # The dispatcher decides which single run probes the service.
                return True
            slot = self._served.new_slot()
            try:
                return not await slot.wait() or await self._attempt_first(held[0], slot)
            finally:
                slot.free()

    def _is_wanted(self, name: str) -> bool:
        return bool(self._lines[name]) and self._worker() is not None

    async def _attempt_first(self, lease: AnyLease, slot: Slot) -> bool:
        self._long_held.discard(lease.name)
        line = self._lines[lease.name]
        while line and (worker := self._worker()) is not None:
            run = await self._job.io.peek(line.pop(0)[1])
            if run is not None and run.wait is not None and run.wait.name == lease.name:
                return (await self.attempt(worker, run, slot, lease)).kind != "not_now"
        return self._worker() is not None

    # Methods that find the runs that others have postponed, and forget those that no longer wait.

    def list_if_due(self) -> None:
        if self._is_listing or self._job.io.monotonic() < self.list_at or self._worker() is None:
            return

        def ended(pause_s: float | None) -> None:
            self._is_listing = False
            self.list_at = self._job.io.monotonic() + max(LISTING_PAUSE_S, pause_s or 0.0)
            self._served.dispatch()

        self._is_listing = True
        self._served.track(self._list(), ended)

    async def _list(self) -> float:
        job = self._job
        known = {name: set(line) for name, line in self._lines.items()}
        found = defaultdict[str, set[Entry]](set)
        pages = 0
        for state in ("waiting", "in_doubt"):
            async for page in job.io.index_pages(queues.of_state(state, job.name), limit=TAKE_MAX):
                if job.local.stopping.is_set():
                    return 0.0
                pages += 1
                for run in readable_runs((each.key, each.record) for each in page):
                    if run.wait is not None and may_claim(job, run):
                        found[run.wait.name].add((run.created, run.key))
        for name in found:
            if name not in self._lines:
                self._lines[name] = []
                self.needing_slot[name] = None
        for name, line in self._lines.items():
            added_meanwhile = set(line) - known.get(name, set())
            line[:] = sorted(found[name] | added_meanwhile)
        return pages * PAUSE_PER_PAGE_S
