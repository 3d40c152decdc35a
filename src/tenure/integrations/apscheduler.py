"""APScheduler 3: start the same scheduler in many processes, and each job fires in one of them.

APScheduler's own round hands out the jobs, in the process that leads. It sees only the runs that were written down under the lease first.
Otherwise a process that dies before it has updated the job store would leave the same run to the next one.
"""

from __future__ import annotations

import inspect
import logging
import math
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import suppress
from datetime import datetime, timezone
from functools import cached_property, partial
from typing import Any, Final, TypeAlias

from tenure.core import arguments
from tenure.core.coordinator import Coordinator
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.lease import Lease
from tenure.core.runtime.extras import extra
from tenure.electors.latch import LeaderLatch
from tenure.electors.options import ElectionOptions, require_one_leader
from tenure.integrations._environment import connect_as_configured
from tenure.integrations._inside_django import django_settings
from tenure.integrations._listing import SchedulerEntry, SchedulerListing
from tenure.integrations._run_claims import TIMEOUT_S, DueClaim, RunClaims, copy_of

with extra("apscheduler"):
    from apscheduler import events
    from apscheduler.executors.base import MaxInstancesReachedError
    from apscheduler.jobstores.memory import MemoryJobStore
    from apscheduler.schedulers.asyncio import AsyncIOScheduler as _AsyncIOScheduler
    from apscheduler.schedulers.background import BackgroundScheduler as _BackgroundScheduler
    from apscheduler.schedulers.base import STATE_PAUSED, STATE_RUNNING, BaseScheduler
    from apscheduler.schedulers.blocking import BlockingScheduler as _BlockingScheduler
    from apscheduler.triggers.date import DateTrigger

__all__ = ["AsyncIOScheduler", "BackgroundScheduler", "BlockingScheduler"]

log = logging.getLogger(__name__)

NAME: Final = "apscheduler"
# APScheduler's default for ``misfire_grace_time``. It is shorter than a failover.
DEFAULT_GRACE_S: Final = 1
# The longest wait for a leader that does not count against that default.
FAILOVER_S: Final = 60.0
# How often a leader that steps down checks whether its jobs have ended.
LOOK_S: Final = 0.02
# How often the leader deletes old records, and how old these are at least.
SWEEP_S: Final = 600.0

# Gets a job, the alias of its store, the time and the lease. None: the job waits for the next round.
Claimer: TypeAlias = Callable[[Any, str, datetime, Lease], DueClaim | None]


class _LeaderMixin(BaseScheduler):
    """Only the process that leads hands out jobs.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``. Close it after the scheduler.
            None: connect as Django's ``TENURE`` says, if there is one, else as ``TENURE_CONNECT`` says.
        leader_name: the name that is led: one for all schedulers that share their jobs.
        leader_options: by default a lease of 10 s. That is how long jobs wait after the leader's machine died.
        refresh: seconds after which the leader polls for jobs that other processes have added.
        *args, **kwargs: as of the scheduler of APScheduler.
    """

    def __init__(
        self,
        *args: Any,
        coordinator: Coordinator | None = None,
        leader_name: str = NAME,
        leader_options: ElectionOptions | None = None,
        refresh: float = 1.0,
        **kwargs: Any,
    ) -> None:
        arguments.name(leader_name, "leader_name")
        if not hasattr(BaseScheduler, "_process_jobs"):
            raise UsageError(
                "tenure does not know this release of APScheduler", "update tenure, or install an older APScheduler 3"
            )
        self._coordinator = coordinator = coordinator or connect_as_configured(django_settings())
        self._leader_name = leader_name
        # The latch checks the options.
        self._leader_options = LeaderLatch(coordinator, leader_options).options
        require_one_leader(self._leader_options, "a scheduler")
        self._refresh = refresh
        self._claims = RunClaims(coordinator.records, leader_name)
        self._listing = SchedulerListing(
            coordinator, "apscheduler", leader_name, self._entries, usual=leader_name == NAME
        )
        # The names of the periodic jobs that this process has added or seen.
        self._periodic: set[str] = set()
        # There is a latch while the scheduler or its last jobs run. The lock is reentrant for ``shutdown`` in a signal handler.
        self._latch: LeaderLatch | None = None
        self._latch_lock = threading.RLock()
        self._closing: LeaderLatch | None = None
        self._in_round = False
        # APScheduler alone would immediately have submitted the jobs that became due after this time.
        self._on_time_since = 0.0
        self._stepped_down = self._complained = self._swept = -math.inf
        # By store and id: when a job in memory was added or changed.
        self._added: dict[tuple[str, str], float] = {}
        super().__init__(*args, **kwargs)
        self.add_listener(self._note_run, events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR)
        self.add_listener(self._note_removal, events.EVENT_JOB_REMOVED)
        self.add_listener(self._note_change, events.EVENT_JOB_ADDED | events.EVENT_JOB_MODIFIED)
        self.add_listener(self._note_state, events.EVENT_SCHEDULER_STARTED | events.EVENT_SCHEDULER_SHUTDOWN)
        self.add_listener(self._note_state, events.EVENT_SCHEDULER_PAUSED | events.EVENT_SCHEDULER_RESUMED)

    @property
    def is_leader(self) -> bool:
        """Whether this process hands out the jobs now."""
        return self._lease() is not None

    def add_job(self, /, *args: Any, **kwargs: Any) -> Any:
        """As in APScheduler. Raises UsageError if a job for the memory store has no ``id``."""
        given = inspect.signature(super().add_job).bind(*args, **kwargs).arguments
        alias = given.get("jobstore", "default")
        if not given.get("id") and (self._in_memory(alias) or (alias == "default" and alias not in self._jobstores)):
            hint = 'pass the same id in every process, such as id="report", or add a shared job store first'
            raise UsageError("a job in the memory store has no id, so each process would run its own copy", hint)
        job = super().add_job(*args, **kwargs)
        self._is_listed(job, alias)
        return job

    def _is_listed(self, job: Any, alias: str) -> bool:
        """Whether the job belongs into the list of all jobs. If so, it gets there soon."""
        if isinstance(job.trigger, DateTrigger):
            return False
        if (name := _listed(alias, job.id)) not in self._periodic:
            self._periodic.add(name)
            self._listing.changed()
        return True

    def _in_memory(self, alias: str) -> bool:
        return isinstance(self._jobstores.get(alias), MemoryJobStore)

    def _note_change(self, event: Any) -> None:
        if self._in_memory(event.jobstore):
            self._added[event.jobstore, event.job_id] = _now()

    def _note_run(self, event: Any) -> None:
        name, due, error = _listed(event.jobstore, event.job_id), event.scheduled_run_time, event.exception
        self._listing.note(name, due, datetime.now(timezone.utc), error)

    def _note_removal(self, event: Any) -> None:
        self._periodic.discard(_listed(event.jobstore, event.job_id))

    def _entries(self, listed: list[str]) -> Iterator[SchedulerEntry]:
        for name in {*listed, *self._periodic.copy()}:
            job = self._look_up(name)
            if job is not None and not isinstance(job.trigger, DateTrigger):
                executor = self._executors.get(job.executor)
                free = (
                    executor is not None and self.is_leader and executor._instances.get(job.id, 0) < job.max_instances
                )
                yield SchedulerEntry(
                    name, str(job.trigger), job.next_run_time, partial(self._run_now, job) if free else None
                )

    def _look_up(self, name: str) -> Any:
        """One job at a time: a store that lists all deletes those whose function this release does not have."""
        with self._jobstores_lock:
            if not self.running:
                raise UsageError("the scheduler is shut down")
            for alias, store in self._jobstores.items():
                job_id = name.removeprefix(_listed(alias, ""))
                with suppress(LookupError):
                    if _listed(alias, job_id) == name and (job := store.lookup_job(job_id)) is not None:
                        return job
        return None

    def _run_now(self, job: Any) -> None:
        job = copy_of(job)
        job.misfire_grace_time = None
        self._lookup_executor(job.executor).submit_job(job, [datetime.now(self.timezone)])

    def _note_state(self, event: Any) -> None:
        self._on_time_since = _now()
        if self.state != STATE_RUNNING:
            self._stand()

    def _lease(self) -> Lease | None:
        latch = self._latch
        return None if latch is None or self.state != STATE_RUNNING else latch.lease

    def _stand(self) -> Lease | None:
        """Take part in the election if this scheduler can hand out jobs. Returns the lease if it leads."""
        with self._latch_lock:
            if self.state == STATE_PAUSED and self._latch is not None and self._latch.is_leader and self._busy():
                # Nobody else can lead before these jobs end, so ``resume`` may continue immediately.
                return None
            # While the interpreter exits, thread pools take no more work.
            if self.state != STATE_RUNNING or getattr(threading, "_SHUTTING_DOWN", False):
                self._leave()
            elif self._latch is None:
                latch = LeaderLatch(
                    self._coordinator, self._leader_options, on_elected=self._wake, on_lost=self._finish
                )
                latch.start(self._leader_name)
                self._latch = latch
            return self._lease()

    def _leave(self) -> None:
        """Hand out no more jobs. The name is released in the background, after ``_finish``."""
        with self._latch_lock:
            latch, self._latch = self._latch, None
            if latch is not None:
                self._closing = latch
                latch._begin_close()

    def _leave_and_wait(self) -> None:
        """``_leave``, and wait for the release unless jobs still run."""
        self._leave()
        if self._closing is not None and not self._busy():
            self._closing.close()

    def _busy(self) -> bool:
        # An executor counts a job only after it has started it.
        return self._in_round or any(
            any(executor._instances.copy().values()) for executor in self._executors.copy().values()
        )

    def _wake(self, cause: object) -> None:
        # An asyncio scheduler that has just stopped has no loop, or a closed one.
        with suppress(AttributeError, RuntimeError):
            self.wakeup()

    def _finish(self, lease: Lease) -> None:
        """Keep the name until the running jobs have ended: ``max_instances`` counts in one process only."""
        self._claims.give_back(lease)
        while self._busy() and not lease.lost.wait(LOOK_S):
            pass
        self._listing.finish(lease)

    def _claim(self, job: Any, alias: str, now: datetime, lease: Lease) -> DueClaim:
        added = self._added.get((alias, job.id), math.inf) if self._in_memory(alias) else None
        paused = self._is_listed(job, alias) and self._listing.paused(_listed(alias, job.id))
        return self._claims.claim(job, alias, now, lease, added, paused=paused)

    def _forget(self, claim: DueClaim, lease: Lease) -> None:
        self._claims.forget(claim, lease)

    def _process_jobs(self) -> float | None:
        return self._round(self._stand(), self._claim)

    def _round(self, lease: Lease | None, claim: Claimer) -> float | None:
        """Run APScheduler's own round, if this process leads. Returns the seconds until the next one."""
        if lease is None:
            return self._refresh if self.state == STATE_RUNNING or self._latch is not None else None
        self._listing.lead(lease)
        began, view = _now(), _Round(self, lease, claim)
        wait: float | None = None
        try:
            self._in_round = True
            wait = BaseScheduler._process_jobs(view)
        except Exception as error:
            view.failure = error
        finally:
            self._in_round = False
        if view.postponed is not None:
            log.warning("apscheduler.postponed name=%s reason=%s", self._leader_name, view.postponed)
        elif view.failure is None:
            self._on_time_since = began
            self._sweep(began, lease)
        if view.failure is not None and self._steps_down(view.failure, began):
            return 0.0
        return self._refresh if wait is None or view.postponed is not None else min(wait, self._refresh)

    def _steps_down(self, failure: Exception, now: float) -> bool:
        if abs(now - self._complained) > self.jobstore_retry_interval:
            self._complained = now
            log.error("apscheduler.failed name=%s", self._leader_name, exc_info=failure)
        # Running jobs keep the name anyway. And if all processes have the same fault, they must not pass the name around all the time.
        if self._busy() or abs(now - self._stepped_down) <= self.jobstore_retry_interval:
            return False
        log.warning("apscheduler.steps_down name=%s", self._leader_name)
        self._stepped_down = now
        self._leave()
        return True

    def _sweep(self, now: float, lease: Lease) -> None:
        """The nodes keep a limited number of records. Beyond it, no new job would run."""
        if abs(now - self._swept) > SWEEP_S and self._lease() is lease:
            self._swept = now
            with suppress(RuntimeError):
                threading.Thread(
                    target=self._claims.sweep, args=(now - SWEEP_S, lease), name="tenure-sweep", daemon=True
                ).start()


class _View:
    """Stands in for an object, except for the attributes that it has itself."""

    def __init__(self, target: Any, **own: Any) -> None:
        self._target = target
        vars(self).update(own)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)

    def __str__(self) -> str:
        return str(self._target)


class _Round(_View):
    """The scheduler as APScheduler's round sees it: its stores have only those due runs that this process has claimed."""

    def __init__(self, scheduler: _LeaderMixin, lease: Lease, claim: Claimer) -> None:
        super().__init__(scheduler)
        self._scheduler, self._held, self._claimer = scheduler, lease, claim
        # Why the nodes wrote no claim, and why a store or an executor did not work.
        self.postponed: CoordinationError | None = None
        self.failure: Exception | None = None

    @property
    def _jobstores(self) -> dict[str, _View]:
        return {
            alias: _View(store, get_due_jobs=partial(self._due, alias, store), update_job=partial(self._update, store))
            for alias, store in self._scheduler._jobstores.items()
        }

    def _lookup_executor(self, alias: str) -> _View:
        executor = self._scheduler._lookup_executor(alias)
        return _View(executor, submit_job=partial(self._submit, executor))

    def _due(self, alias: str, store: Any, now: datetime) -> Iterator[_View]:
        try:
            return self._claimed(store.get_due_jobs(now), alias, store, now)
        except Exception as error:
            self.failure = error
            raise

    def _claimed(self, jobs: list[Any], alias: str, store: Any, now: datetime) -> Iterator[_View]:
        """Claims each job only when its turn has come, so that a kill loses one run at most."""
        scheduler = self._scheduler
        for job in jobs:
            if self.postponed is not None or scheduler._lease() is not self._held:
                return
            try:
                claim = self._claimer(job, alias, now, self._held)
            except CoordinationError as error:
                self.postponed = error
                return
            if claim is None or claim.found != job.next_run_time:
                continue
            if claim.times:
                if not scheduler._claims.use(claim):
                    continue
                yield _View(job, _get_run_times=partial(_times_of, claim))
            elif claim.first is None:
                scheduler.remove_job(job.id, alias)
            else:
                job._modify(next_run_time=claim.first)
                store.update_job(job)
            # A job that was not moved on was removed. The other processes still have their copies of a job in memory.
            if job.next_run_time == claim.found and not scheduler._in_memory(alias):
                scheduler._forget(claim, self._held)

    def _update(self, store: Any, due: _View) -> None:
        store.update_job(due._target)

    def _submit(self, executor: Any, due: _View, times: list[datetime]) -> None:
        job = due._target
        if job.misfire_grace_time == DEFAULT_GRACE_S:
            job = copy_of(job)
            waited = _now() - max(times[0].timestamp(), self._scheduler._on_time_since)
            job.misfire_grace_time += min(max(waited, 0.0), FAILOVER_S)
        try:
            executor.submit_job(job, times)
        except Exception as error:
            if not isinstance(error, MaxInstancesReachedError):
                self.failure = error
            raise


def _now() -> float:
    """By the wall clock, as APScheduler counts."""
    return datetime.now(timezone.utc).timestamp()


def _listed(alias: str, job_id: str) -> str:
    """A job's name in the list of all jobs."""
    return job_id if alias == "default" else f"{alias}:{job_id}"


def _times_of(claim: DueClaim, now: datetime) -> list[datetime]:
    return claim.times


class BlockingScheduler(_LeaderMixin, _BlockingScheduler):
    """APScheduler's ``BlockingScheduler`` for many processes. It requires a ``coordinator``."""

    def _main_loop(self) -> None:
        try:
            super()._main_loop()
        finally:
            # After Ctrl-C the scheduler still counts as running.
            self._leave_and_wait()


class BackgroundScheduler(BlockingScheduler, _BackgroundScheduler):
    """APScheduler's ``BackgroundScheduler`` for many processes. It requires a ``coordinator``.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     scheduler = BackgroundScheduler(coordinator=coordinator)
    ...     job = scheduler.add_job(print, "interval", hours=1, args=["fired"], id="print")
    ...     scheduler.start()
    ...     scheduler.shutdown()
    """

    def shutdown(self, *args: Any, **kwargs: Any) -> None:
        super().shutdown(*args, **kwargs)
        self._leave_and_wait()


class AsyncIOScheduler(_LeaderMixin, _AsyncIOScheduler):
    """APScheduler's ``AsyncIOScheduler`` for many processes. It waits for the nodes on a thread, so it holds up no loop."""

    _claiming: futures.Future[tuple[Lease | None, Claimer]] | None = None

    def shutdown(self, *args: Any, **kwargs: Any) -> None:
        super().shutdown(*args, **kwargs)
        self._leave()
        # The program may close the coordinator next. This holds up the loop for one release, and briefly in an outage.
        with suppress(RuntimeError):
            futures.wait([self._claim_thread.submit(self._leave_and_wait)], TIMEOUT_S)

    def _process_jobs(self) -> float | None:
        """Claims the due jobs on a thread. That wakes the scheduler up again, and the round runs on the loop."""
        claiming = self._claiming
        if claiming is None and self.state != STATE_RUNNING:
            self._stand()
            return self._round(None, self._claim)
        if claiming is None:
            self._claiming = self._claim_thread.submit(self._claim_all)
            self._claiming.add_done_callback(self._wake)
        if claiming is None or not claiming.done():
            return None
        self._claiming = None
        lease, claim = claiming.result()
        if lease is None and self.is_leader:
            return 0.0
        return self._round(lease, claim)

    @cached_property
    def _claim_thread(self) -> futures.ThreadPoolExecutor:
        # Jobs may occupy all threads of the loop's own pool.
        return futures.ThreadPoolExecutor(1, "tenure-apscheduler")

    def _forget(self, claim: DueClaim, lease: Lease) -> None:
        self._claim_thread.submit(super()._forget, claim, lease)

    def _run_now(self, job: Any) -> None:
        self._eventloop.call_soon_threadsafe(super()._run_now, job)

    def _claim_all(self) -> tuple[Lease | None, Claimer]:
        lease, now = self._stand(), datetime.now(self.timezone)
        claims: dict[tuple[str, str], DueClaim] = {}
        errors: list[Exception] = []
        for alias, store in self._jobstores.copy().items():
            try:
                with self._jobstores_lock:
                    jobs = (
                        [copy_of(job) for job in store.get_due_jobs(now)] if lease is not None and self.running else []
                    )
                for job in jobs:
                    if lease is not None and self._lease() is lease:
                        claims[alias, job.id] = self._claim(job, alias, now, lease)
            except Exception as error:
                errors.append(error)

        def prepared(job: Any, alias: str, now: datetime, lease: Lease) -> DueClaim | None:
            if errors and (alias, job.id) not in claims:
                raise errors[0]
            return claims.get((alias, job.id))

        return lease, prepared
