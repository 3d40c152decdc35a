"""Dispatches the queued and scheduled runs of one started job, up to its concurrency. Runs on the I/O thread."""

from __future__ import annotations

import concurrent.futures
import math
import zlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Protocol, TypeVar

from tenure.core.errors import CoordinationError
from tenure.core.runtime import logs
from tenure.core.runtime.env import Timer
from tenure.jobs import capacity
from tenure.jobs.attempt.claim import Worker
from tenure.jobs.codec import encode
from tenure.jobs.definition import Definition
from tenure.jobs.executor import Disposition, work_on
from tenure.jobs.records import Control, Owner
from tenure.jobs.storage import JobStorage, Ready
from tenure.jobs.ticker import Tick, tick
from tenure.jobs.times import ms_of
from tenure.jobs.worker.finder import Finder
from tenure.jobs.worker.roster import Roster

log = logs.Logger(__name__)
T = TypeVar("T")

# Workers check a schedule at staggered times to avoid contention. These are the delay from one worker to the next, and
# the maximum total delay.
TICK_STAGGER_S: Final = 0.05
TICK_STAGGER_MAX_S: Final = 1.0
# The minimum and maximum backoff after an error, or while another worker holds the job's leases.
PAUSE_MIN_S: Final = 0.1
PAUSE_MAX_S: Final = 2.0
# A listing stops at the first run that is due more than this many seconds from now.
LOOK_AHEAD_S: Final = 30.0
# After a scheduled run, queued runs have priority for as long as that run took, up to this limit.
QUEUE_PRIORITY_MAX_S: Final = 15.0
RETRY_LOG_INTERVAL_S: Final = 10.0


class Runner(Protocol):
    """Executes a job's attempts on its thread pool or event loop."""

    @property
    def alive(self) -> bool: ...
    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]], skipped: Callable[[], object]) -> None:
        """Schedule ``work`` to run, or call ``skipped`` if the runner has shut down."""


class Host(Protocol):
    """The interface that a started job needs from its dispatcher.

    Attributes:
        executing: the runs that this process is working on, keyed by job name and run key segment. Each value holds the
            run's queue entry and the callbacks to call when the attempt ends.
    """

    storage: JobStorage
    roster: Roster
    executing: dict[tuple[str, str], tuple[str | None, list[Callable[[], object]]]]

    @property
    def worker(self) -> Worker | None:
        """The current worker, or None while the dispatcher has no lease."""

    def spawn(self, work: Coroutine[Any, Any, object]) -> object: ...
    def finish_executing(self, job: str, run_slot: str) -> None: ...
    def idle(self, served: ServedJob) -> None:
        """Called when a job has finished an attempt or a check of its schedule."""


class ServedJob:
    """The dispatcher's state for one started job.

    Attributes:
        registered: whether the job's registration is up to date, or None until it is first registered.
        attempts: the number of attempts made since the last sweep.
        gone: a future that completes when the dispatcher has removed the job.
    """

    host: Host
    finder: Finder

    def __init__(self, job: Definition, runner: Runner) -> None:
        self.job, self.runner = job, runner
        self._post = job.storage.backend.loop.post
        self.gone: concurrent.futures.Future[None] = concurrent.futures.Future()
        self.registered: bool | None = None
        self.fingerprint = zlib.crc32(encode(job.registration))
        self.sweep_at = math.inf
        self.busy = 0
        self.attempts = 0
        self._control = Control()
        self._timer: Timer | None = None
        self._listing = False
        self._resume_at = 0.0
        self._pause_s = 0.0
        self._tick_at = math.inf if job.plan is None else 0.0
        self._tick_pause_s = 0.0
        self._ticked_last = False
        self._tick_began = self._queue_priority_until = 0.0
        # A due scheduled run keeps priority until it acquires the job's leases. Otherwise, queued runs could starve it.
        self._tick_blocked = False
        self._waiting_since_ms = 0

    def attach(self, host: Host) -> None:
        self.host = host
        random = None if self.job.resources else host.storage.random
        self._backpressure = capacity.Backpressure(host.storage, self.job.name)
        self.finder = Finder(self._rank, self._is_held, random)
        self._waiting_since_ms = ms_of(host.storage.earliest())

    def _rank(self, run: Ready) -> int | None:
        job = self.job
        if run.version > job.version or self._control.blocks_run(job.version, run.bypassed_pause):
            return None
        # Runs that share resources are mutually exclusive, so assign them all to one worker, which keeps them in order.
        spread_by = job.name if job.resources else run.entry
        return self.host.roster.rank(job.name, max(run.version, self._control.below), spread_by)

    def _is_held(self, run: Ready, owner: Owner) -> bool:
        """Return whether ``owner`` may still be executing the run.

        If the store loses writes, a claim that this worker has already released can reappear. Other workers cannot
        detect that, so this worker must treat the run as unclaimed.
        """
        worker = self.host.worker
        if worker is not None and owner.name == worker.lease.name:
            return (self.job.name, run.slot) in self.host.executing
        return bool(self.host.roster.is_alive(owner))

    @property
    def stopping(self) -> bool:
        return self.job.stopping.is_set() or not self.runner.alive

    @property
    def wants_runs(self) -> bool:
        """Whether to look for runs. This is true even for a paused schedule, because ``run_now`` bypasses the pause."""
        paused = self.job.version < self._control.below or (self._control.paused and self.job.plan is None)
        return self.registered is not None and not self.stopping and not paused and not self.job.abandoned.is_full

    # Methods that react to changes, such as a pause or a shutdown.

    def follow(self, control: Control) -> None:
        if control != self._control:
            self._control = control
            self.finder.list_at = 0.0
            self.reconsider()

    def reconsider(self) -> None:
        self.finder.forget()
        self._resume_at = self._pause_s = self._tick_pause_s = 0.0
        if self.job.plan is not None:
            self._tick_at = min(self._tick_at, self.host.storage.earliest() + self._stagger_s(0))
        self.dispatch()

    def notified(self, run: Ready) -> None:
        self.finder.notified(run, self.host.storage.now())
        self.dispatch()

    def stop(self) -> None:
        """Notify the dispatcher that ``job.stopping`` has been set. Thread-safe."""

        def mark_gone() -> None:
            if not self.gone.done():
                self.host.idle(self)

        self._post(mark_gone)

    def stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # Methods that start due runs and handle their results.

    def dispatch(self) -> None:
        self.stop_timer()
        host, worker = self.host, self.host.worker
        if worker is None or self.registered is None or self.stopping or self.job.abandoned.is_full:
            return
        storage = host.storage
        if storage.backend.is_draining():
            # Afterwards, list the queue again to find the runs that were declined in the meantime.
            self.finder.forget()
            self.finder.list_at, pause_s = 0.0, PAUSE_MIN_S
        elif delay_s := self._backpressure.delay_s():
            # The delay ends early if space is freed.
            pause_s = min(delay_s, PAUSE_MAX_S)
        elif (pause_s := self._resume_at - storage.monotonic()) <= 0:
            while self.busy < self.job.concurrency and self._start_one(worker):
                if self._backpressure.delay_s():
                    self.dispatch()
                    return
            if self.busy >= self.job.concurrency:
                return
            if self.finder.list_at <= storage.now():
                self.list_now()
            next_run_s = math.inf if self._listing or self._tick_blocked else self.finder.next_at - storage.now()
            pause_s = min(next_run_s, self._tick_at - storage.earliest())
        if pause_s < math.inf:
            self._timer = storage.backend.loop.call_later(max(0.001, pause_s), self.dispatch)

    def _start_one(self, worker: Worker) -> bool:
        """Start a queued run or a schedule check, alternating so that neither starves. Return False if none is due."""
        ticks = self._tick_at <= self.host.storage.earliest()
        now = self.host.storage.monotonic()
        run = (
            None
            if self._tick_blocked or (ticks and not self._ticked_last and now >= self._queue_priority_until)
            else self._take()
        )
        if run is not None:
            self._backpressure.run_taken()
            self.host.executing[self.job.name, run.slot] = (run.entry, [])
            self._execute(
                lambda: work_on(self.job, worker, run.slot, run.entry, announced=run.announced),
                lambda found: self._on_run_finished(run, found),
            )
        elif ticks:
            self._tick_at, self._tick_began, since_ms = math.inf, now, self._waiting_since_ms
            self._execute(lambda: tick(self.job, worker, since_ms), self._ticked)
        self._ticked_last = run is None and (ticks or self._ticked_last)
        return run is not None or ticks

    def _take(self) -> Ready | None:
        storage = self.host.storage
        while (run := self.finder.take(storage.now())) is not None:
            if (executing := self.host.executing.get((self.job.name, run.slot))) is None:
                return run
            if executing[0] != run.entry:
                # The attempt that wrote this new entry has not returned yet, so reconsider the run when it does.
                executing[1].append(lambda run=run: self.notified(run))  # type: ignore[misc]  # mypy cannot infer a default
        return None

    def _execute(self, work: Callable[[], Awaitable[T]], done: Callable[[T | None], object]) -> None:
        """Pass ``work`` to the job's runner, then call ``done`` with its result, or with None if it raised."""
        post = self._post

        def finish(result: T | None) -> None:
            self.busy -= 1
            done(result)
            self.dispatch()
            self.host.idle(self)

        async def guarded() -> None:
            result = None
            try:
                result = await work()
            except Exception as error:
                log_retry(self.job.storage, self.job.name, error)
            finally:
                post(finish, result)

        self.busy += 1
        self.runner.spawn(guarded, lambda: post(finish, None))

    def _on_run_finished(self, run: Ready, outcome: Disposition | None) -> None:
        now = self.host.storage.now()
        if outcome is not None and outcome.kind == "attempted":
            self._backpressure.attempt_ended(failed=outcome.failed, recovered=outcome.recovered)
        else:
            self._backpressure.run_skipped()
        if outcome is None or outcome.kind == "blocked":
            # A job with shared resources retries after the minimum delay, so that it rejoins their wait queue quickly.
            self._pause(0.0 if outcome is not None and self.job.queues else self._pause_s)
            self.finder.considered(run, now, attempted=False, owner=None)
            if outcome is not None:
                # The blocked run keeps its priority over the next schedule check.
                self._ticked_last = True
                self.finder.put_back(run, now)
            else:
                self.finder.list_at = min(self.finder.list_at, now + PAUSE_MAX_S)
        else:
            self._pause_s = 0.0
            self.attempts += outcome.kind == "attempted"
            self.finder.considered(run, now, attempted=outcome.kind == "attempted", owner=outcome.owner)
        self.host.finish_executing(self.job.name, run.slot)

    def _pause(self, last_s: float) -> None:
        self._pause_s = _next_backoff(last_s)
        self._resume_at = self.host.storage.monotonic() + self._pause_s

    def _ticked(self, result: Tick | None) -> None:
        plan, storage = self.job.plan, self.host.storage
        assert plan is not None
        now = storage.earliest()
        self._tick_blocked = result is not None and result.outcome.kind == "blocked"
        if result is not None and result.outcome.kind == "attempted":
            self._queue_priority_until = (ended := storage.monotonic()) + min(
                ended - self._tick_began, QUEUE_PRIORITY_MAX_S
            )
        if result is None or result.outcome.kind in ("attempted", "blocked"):
            self._waiting_since_ms = ms_of(now)
        if result is None or (not result.again_at and result.outcome.kind in ("blocked", "not_now")):
            self._tick_pause_s = _next_backoff(0.0 if self._tick_blocked and self.job.queues else self._tick_pause_s)
            at = min(now + self._tick_pause_s, plan.after(ms_of(now)) / 1000)
        elif at := result.again_at:
            self._tick_pause_s = 0.0
            at += plan.jitter_ms / 1000 * storage.random() + self._stagger_s(ms_of(at))
        # A ``run_now`` request may have set an earlier time in the meantime.
        self._tick_at = min(self._tick_at, at)

    def _stagger_s(self, time_ms: int) -> float:
        rank = self.host.roster.rank(self.job.name, self.job.version, f"{self.job.name}{time_ms}")
        return min(rank * TICK_STAGGER_S, TICK_STAGGER_MAX_S)

    def clock_went_back(self) -> None:
        if self.job.plan is not None:
            self._tick_at, self._waiting_since_ms = 0.0, ms_of(self.host.storage.earliest())

    def list_now(self) -> None:
        if not self._listing:
            self._listing = True
            self.host.spawn(self._list())

    async def _list(self) -> None:
        storage, finder = self.host.storage, self.finder
        listing, complete = finder.begin_listing(storage.now()), True
        try:
            if self.wants_runs:
                async for entries, last in storage.queue(self.job.name):
                    finder.add_entries(listing, entries)
                    if not last and listing.has_enough:
                        complete = False
                        break
                    if entries and storage.is_due_after(entries[-1].key, listing.began + LOOK_AHEAD_S):
                        break
            finder.end_listing(listing, storage.now(), complete=complete)
        except CoordinationError as error:
            log_retry(storage, self.job.name, error)
            finder.list_at = storage.now() + PAUSE_MAX_S
        finally:
            self._listing = False
        self.dispatch()


def _next_backoff(pause_s: float) -> float:
    return min(PAUSE_MAX_S, max(PAUSE_MIN_S, 2 * pause_s))


def log_retry(storage: JobStorage, name: str, error: Exception) -> None:
    if storage.coordinator.closed:
        return
    retry_logged_at, now = storage.shared.retry_logged_at, storage.monotonic()
    if now - retry_logged_at.get(name, -math.inf) >= RETRY_LOG_INTERVAL_S:
        retry_logged_at[name] = now
        log.warning(
            "job.retry name=%s error=%s", name, error, exc_info=None if isinstance(error, CoordinationError) else error
        )
