"""What one process does for one job: it submits the scheduled runs, finds work, and hands it to threads or tasks."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from tenure.core.errors import CoordinationError, UsageError, VersionConflictError
from tenure.core.jobs.ledger import ID_MAX_CHARACTERS, slot
from tenure.core.jobs.registry import About, about_key, begin_new_times, register
from tenure.core.jobs.runs import RunRecord, RunState, as_json
from tenure.core.jobs.schedules import Control, RunLog, control_key, run_id
from tenure.core.jobs.times import Plan
from tenure.core.runtime.env import entropy
from tenure.core.runtime.forks import this_process
from tenure.core.runtime.steps import settled
from tenure.core.values import Record
from tenure.electors.blocking import LeaderElector
from tenure.electors.context import AnyLease
from tenure.electors.options import ElectionOptions
from tenure.electors.tasks import AsyncLeaderElector
from tenure.jobs.claim import Definition
from tenure.jobs.finder import Finder
from tenure.jobs.options import seconds
from tenure.jobs.schedule import AsyncSchedule, Schedule, ScheduleBase
from tenure.jobs.sweep import sweep, sweep_pause, take_turn
from tenure.jobs.tries import create_under, leases_of, log_state, ready_at, work

log = logging.getLogger(__name__)

ARGUMENTS_MAX_BYTES: Final = 16_384
# So many missed times are submitted at a time. The next ones wait until this process has worked on those.
TIMES_AT_ONCE: Final = 20
REGISTER_AGAIN_S: Final = 300.0
TIMES_IN_DOUBT: Final = (
    "the times from {} to {} may have run before a restore or a crash of the store: check, then retry or cancel"
)


class _Times(ScheduleBase):
    """A job's schedule. It submits the run before it writes down that the time is used, so no crash loses a time."""

    worker: Worker
    _started_ms: int | None = None
    _doubt: tuple[int, int] | None = None

    def begin(self) -> None:
        self._started_ms = self._now_ms()
        self._plan.begin(self._started_ms)

    async def _get(self, key: str, timeout: float | None = None) -> Record | None:
        found = await super()._get(key, timeout)
        if key != self._key:
            return found
        if found is None:
            # Times count from the job's first start, so even its first time is caught up. After a deletion they count from now.
            first = RunLog(self._started_ms or self._now_ms())
            with contextlib.suppress(VersionConflictError):
                await settled(self._coordinator.records.put(key, first.encode(), expected_version=0, timeout=timeout))
            found = await super()._get(key, timeout)
        self._started_ms = None
        return found

    async def _register(self) -> None:
        """The job has done that."""

    def _now_ms(self) -> int:
        return round(self.worker._job.ledger.now() * 1000)

    def _time_of_request(self, control: Control, now_ms: int) -> int:
        # The same for every process, so that a request makes one run. It is never one of the job's own times.
        return control.requested_ms + (self._plan.between(control.requested_ms - 1, control.requested_ms) is not None)

    def _saw(self, ran_ms: int | None) -> None:
        # Only the record counts. If the store has forgotten that a run was submitted, that run may be unfinished.
        self._seen_ms = ran_ms

    def _instead_of(self, doubt: tuple[int, int], known: int | None) -> int | None:
        # A job loses no time silently. One failed run stands for them all.
        self._doubt = doubt
        return doubt[1]

    async def _prepare(self, due: int, request: Record | None, lease: AnyLease) -> None:
        run = self.worker._new_run(run_id(due), ())
        run.due_ms, run.despite = due, None if request is None else Control.read(self._full_name, request).pauses
        if self._doubt is not None and due == self._doubt[1]:
            run.state, run.error = "failed", TIMES_IN_DOUBT.format(*map(run_id, self._doubt))
        if (found := await create_under(self.worker._job, run, lease)) is not None:
            self.worker._finder.add(run.id, first=request is not None)
        if found is run:
            log_state(self._full_name, run)


class _BlockingTimes(_Times, Schedule):
    pass


class _AsyncTimes(_Times, AsyncSchedule):
    pass


async def _nothing(due: datetime) -> None:
    """The run was submitted already."""


class Worker(ABC):
    """The steps that both kinds of jobs share."""

    def __init__(self, job: Definition, plan: Plan | None, resources: Iterable[str]) -> None:
        self._job, self._ledger, self._plan = job, job.ledger, plan
        self._finder = Finder(job)
        # Jobs that share a resource queue for it, so that a busy one cannot starve the other.
        self._queues, self._resources = any(resources), resources
        self._about = About.of(self.name, "job", plan, job.version)
        self._next_register, self._has_submitted = -math.inf, False
        self._started_in: object = None
        self._counting = threading.Lock()
        self._busy = 0
        # More times are due than were submitted.
        self._behind = False
        self._next_sweep = -math.inf
        self._times: _Times | None = None
        if plan is not None:
            coordinator, options = job.ledger.coordinator, ElectionOptions(lease_time=job.options.lease_time)
            self._times = (
                _BlockingTimes(LeaderElector(coordinator, options), self.name, plan, lambda due: None)
                if job.ledger.blocks
                else _AsyncTimes(AsyncLeaderElector(coordinator, options), self.name, plan, _nothing)
            )
            self._times.worker = self

    @property
    def name(self) -> str:
        return self._ledger.name

    @property
    def function(self) -> Callable[..., object]:
        """The decorated function itself."""
        return self._job.function

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._started_in is not None

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called, on the job or on its coordinator."""
        return self._job.stopping.is_set() or self._ledger.coordinator.closed

    @abstractmethod
    def _spawn(self, steps: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run ``steps`` in a thread or task that ``close`` waits for."""

    @abstractmethod
    def _wake(self) -> None:
        """End the present or the next ``_nap``."""

    @abstractmethod
    async def _nap(self, limit_s: float) -> None: ...

    def _stop_new_runs(self) -> None:
        self._job.stopping.set()
        if self._started_in is this_process():
            self._wake()

    def _begin(self) -> None:
        if self.started or self._job.stopping.is_set():
            raise UsageError(
                f"job {self.name!r} was started or closed before", "decorate the function again for a new one"
            )
        if self._times is not None:
            self._times.begin()
        self._started_in = this_process()
        self._spawn(self._serve)

    def _renew(self) -> None:
        """After ``close`` has returned: make the job as new. An application's jobs start again with each of its tests."""
        type(self).__init__(self, replace(self._job, stopping=threading.Event()), self._plan, self._resources)

    # Submitting.

    async def _register(self) -> None:
        """Enter the list of all jobs. Repeating that corrects the version after a process of another release has gone."""
        now = self._ledger.coordinator.blocking.monotonic()
        if now >= self._next_register:
            if self._next_register == -math.inf:
                await begin_new_times(self._ledger, self._about)
            await register(self._ledger, self._about)
            self._next_register = now + REGISTER_AGAIN_S

    def _new_run(self, id: str, args: tuple[object, ...]) -> RunRecord:
        slot(id)
        if len(id) > ID_MAX_CHARACTERS:
            raise UsageError(f"the id has {len(id)} characters", f"give at most {ID_MAX_CHARACTERS}")
        checked = as_json(args, "the list of arguments", ARGUMENTS_MAX_BYTES)
        return RunRecord(id, entropy(8).hex(), self._ledger.now(), self._job.version, checked)

    async def _submit(self, run: RunRecord) -> bool:
        ledger = self._ledger
        if not self._has_submitted:
            # Only a process that works on the job may change its times.
            found = await ledger.read(About, about_key(self.name))
            if found is None or found.times == self._about.times:
                await register(ledger, self._about)
            self._has_submitted = True
        if await ledger.ended(run) or not await ledger.create(ledger.key("open", run.id), run):
            return False
        await ledger.ring()
        if self._started_in is this_process():
            self._finder.add(run.id)
            self._wake()
        # Another run with this id may have ended just before the write. Then this one is deleted instead of run.
        marker = await ledger.marker(run.id)
        return marker is None or marker.birth == run.birth

    async def _run_here(self, id: str, args: tuple[object, ...]) -> RunState:
        run = self._new_run(id, args)
        # The leases come first, so that no other process takes the new run away.
        async with leases_of(self._job, id) as leases:
            await self._submit(run)
            if leases is not None:
                await work(self._job, leases, id)
        state = await self._state_of(run)
        if not self.started and self._sweep_is_due():
            await self._sweep()
        return state

    async def _state_of(self, run: RunRecord) -> RunState:
        return await self._ledger.state(run.id) or run.shown(self.name)

    # Working.

    async def _serve(self) -> None:
        job = self._job
        while not self.closed:
            try:
                await self._follow_times()
                await self._finder.look()
                self._hand_out()
                to_next_time = math.inf if self._times is None or self._work_comes_first else self._times._nap_s()
                soonest = min(self._finder.next_at - self._ledger.now(), to_next_time)
                await self._nap(min(max(soonest, 0.005), job.poll / 2))
            except Exception as error:
                self._complain(error)
                await self._nap(seconds(job.options.poll))

    def _complain(self, error: BaseException) -> None:
        if not self._ledger.coordinator.closed:
            log.warning(
                "job.retry name=%s error=%s",
                self.name,
                error,
                exc_info=None if isinstance(error, CoordinationError) else error,
            )

    @property
    def _work_comes_first(self) -> bool:
        """Submitting and working both need the job's name, so each could keep the other from it."""
        return self._behind and self._busy > 0

    async def _follow_times(self) -> None:
        await self._register()
        if (times := self._times) is None or self._work_comes_first:
            return
        self._behind = False
        if times._nap_s() > 0:
            await times._look()
            if times._nap_s() > 0:
                return
        if self._job.version < Control.read(self.name, await self._ledger.get(control_key(self.name))).below:
            times._sleep(held=True)
            return
        for _ in range(TIMES_AT_ONCE):
            await times._step()
            if times._nap_s() > 0 or self._job.stopping.is_set():
                return
        self._behind = True

    def _hand_out(self) -> None:
        most = 1 if self._job.shared else self._job.options.at_once
        for _ in range(min(most - self._busy, self._finder.waiting)):
            self._spawn(self._drain)
            with self._counting:
                self._busy += 1
        if self._sweep_is_due():
            self._spawn(self._sweep)

    async def _drain(self) -> None:
        try:
            while not self._job.stopping.is_set() and await self._work_on_next():
                pass
        except Exception as error:
            self._complain(error)
        finally:
            with self._counting:
                self._busy -= 1
            if self._behind and not self._finder.waiting:
                self._wake()

    async def _work_on_next(self) -> bool:
        """Try one run. Returns whether it is worth trying another one now."""
        job, ledger = self._job, self._ledger
        if (id := self._finder.take()) is None:
            return False
        again: float | None = ledger.now() + job.poll / 2
        try:
            run = await ledger.run(id)
            if run is not None and run.state in ("waiting", "in_doubt") and await ledger.answered(run):
                run.state = "ready"
            at = None if run is None else ready_at(job, run)
            if at is None or at > ledger.now():
                again = at
                return True
            if await job.paused(run):
                return False
            async with leases_of(job, id, min(job.poll, 1.0) if self._queues else 0.0) as leases:
                if leases is None:
                    # If a shared name is taken, it is taken for all runs.
                    return not job.shared
                if not job.stopping.is_set():
                    await work(job, leases, id)
            run = await ledger.run(id)
            # A run that is still ready was interrupted, and the cause may last.
            again = None if run is None else again if (at := ready_at(job, run)) == 0 else at
            return True
        finally:
            self._finder.give_back(id, again)

    def _sweep_is_due(self) -> bool:
        now = self._ledger.now()
        if now < self._next_sweep:
            return False
        self._next_sweep = now + sweep_pause(self._job, self._plan)
        return True

    async def _sweep(self) -> None:
        try:
            if await take_turn(self._job, sweep_pause(self._job, self._plan)):
                await sweep(self._job)
        except CoordinationError as error:
            self._complain(error)
