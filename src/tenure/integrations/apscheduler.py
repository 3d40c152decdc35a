"""APScheduler 3 integration: start the same scheduler in many processes, and each job fires in only one of them.

The leader runs APScheduler's normal scheduling loop, but records each run in tenure's backend before dispatching it.
Otherwise, if a leader died before updating the job store, the next leader would repeat the run. A standby only
runs the one-off jobs that it has added to its memory store since its start, which the leader may not have.
"""

from __future__ import annotations

import inspect
import math
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from functools import cached_property, partial
from typing import Any, Final, TypeAlias

from tenure._coordinator import Coordinator
from tenure.core import arguments
from tenure.core.api.lease import Lease
from tenure.core.limits import RENEWED_LEASE_S
from tenure.electors.leadership.latch import LeaderLatch
from tenure.integrations._environment import connect_as_configured
from tenure.integrations._inside_django import django_settings
from tenure.integrations._listing import SchedulerEntry, SchedulerListing
from tenure.integrations._one_off_claims import OneOffClaims
from tenure.integrations._run_claims import TIMEOUT_S, DueClaim, RunClaims, copy_of
from tenure.integrations._standby import StandbyCheck
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.extras import extra
from tenure.runtime.thread_pool import DaemonExecutor
from tenure.runtime.threads import DaemonThread

with extra("apscheduler"):
    from apscheduler import events
    from apscheduler.executors.base import MaxInstancesReachedError
    from apscheduler.jobstores.memory import MemoryJobStore
    from apscheduler.schedulers.asyncio import AsyncIOScheduler as _AsyncIOScheduler
    from apscheduler.schedulers.background import BackgroundScheduler as _BackgroundScheduler
    from apscheduler.schedulers.base import STATE_PAUSED, STATE_RUNNING, STATE_STOPPED, BaseScheduler
    from apscheduler.schedulers.blocking import BlockingScheduler as _BlockingScheduler
    from apscheduler.triggers.date import DateTrigger

__all__ = ["AsyncIOScheduler", "BackgroundScheduler", "BlockingScheduler"]

logger = logs.Logger(__name__)

NAME: Final = "apscheduler"
# APScheduler's default ``misfire_grace_time``, which is shorter than a failover.
DEFAULT_GRACE_S: Final = 1
# The default grace time is extended by the time spent without a leader, up to this limit.
FAILOVER_S: Final = 60.0
# How often a leader that is stepping down checks whether its jobs have finished.
POLL_S: Final = 0.02
# How often the leader deletes old claim records, and the minimum age of the records that it deletes.
SWEEP_S: Final = 600.0
# A standby leaves a one-off job to the leader for this long. The leader of an earlier release ignores its claim.
HEAD_START_S: Final = 0.5

# Claims the due runs of a job, given the job, its store's alias, the current time and the lease, which is None on a
# standby. It returns None if the job has to wait for the next round.
Claimer: TypeAlias = Callable[[Any, str, datetime, Lease | None], DueClaim | None]


class _LeaderMixin(BaseScheduler):
    """Makes a scheduler dispatch jobs only while its process is the leader, except for one-off jobs in memory.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``. Close it after the scheduler. By
            default, the scheduler connects using Django's ``TENURE`` setting or ``TENURE_CONNECT``.
        leader_name: the lease name. Use the same name for all schedulers that share their jobs.
        lease_time: for how many seconds jobs are delayed if the leader's machine dies.
        refresh: how often the leader polls for jobs that other processes have added, in seconds.
        *args, **kwargs: passed on to the APScheduler scheduler.
    """

    def __init__(
        self,
        *args: Any,
        coordinator: Coordinator | None = None,
        leader_name: str = NAME,
        lease_time: arguments.Seconds = RENEWED_LEASE_S,
        refresh: float = 1.0,
        **kwargs: Any,
    ) -> None:
        arguments.name(leader_name, "leader_name")
        arguments.lease_ms(lease_time)
        if not hasattr(BaseScheduler, "_process_jobs"):
            raise UsageError(
                "this version of APScheduler is not supported", "upgrade tenure, or install an older APScheduler 3"
            )
        self._coordinator = coordinator = coordinator or connect_as_configured(django_settings())
        self._leader_name = leader_name
        self._lease_time = lease_time
        self._refresh = refresh
        self._claims = RunClaims(coordinator.records, leader_name)
        self._one_off_claims = OneOffClaims(coordinator.records, leader_name, self._claims)
        self._listing = SchedulerListing(
            coordinator, "apscheduler", leader_name, self._entries, default_name=leader_name == NAME
        )
        self._standby = StandbyCheck(coordinator, self._listing, leader_name, "leader_name")
        # The names of the periodic jobs that this process has added or seen.
        self._periodic: set[str] = set()
        # The leader latch exists while the scheduler is running, and until its last jobs have finished. The lock is
        # reentrant because ``shutdown`` may be called from a signal handler.
        self._latch: LeaderLatch | None = None
        self._latch_lock = threading.RLock()
        self._closing: LeaderLatch | None = None
        self._in_round = False
        # If a job that became due after this time is late, tenure caused the delay, so it does not count as a misfire.
        self._on_time_since = 0.0
        self._stepped_down = self._error_logged_at = self._swept = -math.inf
        # When each job in a memory store was added or changed, by store alias and job id.
        self._added: dict[tuple[str, str], float] = {}
        # Those that are one-off jobs. A standby leaves one to the leader unless its ``_added`` is later than the value.
        self._one_offs: dict[tuple[str, str], float] = {}
        super().__init__(*args, **kwargs)
        self.add_listener(self._note_run, events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR)
        self.add_listener(self._note_removal, events.EVENT_JOB_REMOVED)
        self.add_listener(self._note_removal_of_all, events.EVENT_ALL_JOBS_REMOVED)
        self.add_listener(self._note_change, events.EVENT_JOB_ADDED | events.EVENT_JOB_MODIFIED)
        self.add_listener(self._note_state, events.EVENT_SCHEDULER_STARTED | events.EVENT_SCHEDULER_SHUTDOWN)
        self.add_listener(self._note_state, events.EVENT_SCHEDULER_PAUSED | events.EVENT_SCHEDULER_RESUMED)

    @property
    def is_leader(self) -> bool:
        """Whether this process is currently the one that dispatches jobs."""
        return self._lease() is not None

    def add_job(self, /, *args: Any, **kwargs: Any) -> Any:
        """Add a job, as in APScheduler. Raises UsageError if a job in the memory store has no ``id``."""
        given = inspect.signature(super().add_job).bind(*args, **kwargs).arguments
        alias = given.get("jobstore", "default")
        if not given.get("id") and (self._in_memory(alias) or (alias == "default" and alias not in self._jobstores)):
            hint = 'pass the same id in every process, such as id="report", or add a shared job store first'
            raise UsageError("a job in the memory store has no id, so each process would run its own copy", hint)
        job = super().add_job(*args, **kwargs)
        self._is_listed(job, alias)
        return job

    def _is_listed(self, job: Any, alias: str) -> bool:
        """Return whether the job is periodic, and if so, queue it for registration in tenure's job list."""
        if isinstance(job.trigger, DateTrigger):
            return False
        if (name := _listing_name(alias, job.id)) not in self._periodic:
            self._periodic.add(name)
            self._listing.changed()
        return True

    def _in_memory(self, alias: str) -> bool:
        return isinstance(self._jobstores.get(alias), MemoryJobStore)

    def _note_change(self, event: Any) -> None:
        if not self._in_memory(event.jobstore):
            return
        key = (event.jobstore, event.job_id)
        self._added[key] = now = _now()
        job = self._jobstores[event.jobstore].lookup_job(event.job_id)
        if job is None or not (isinstance(job.trigger, DateTrigger) or key in self._one_offs):
            return
        if self.state == STATE_STOPPED:
            # Every process adds such a job, each with its own time.
            self._one_offs[key] = math.inf
            return
        if event.code == events.EVENT_JOB_ADDED or key not in self._one_offs:
            self._one_offs[key] = -math.inf
        self._one_off_claims.note_change(*key, now, job.next_run_time)

    def _note_run(self, event: Any) -> None:
        name = _listing_name(event.jobstore, event.job_id)
        self._listing.note(name, event.scheduled_run_time, datetime.now(timezone.utc), event.exception)

    def _note_removal(self, event: Any) -> None:
        self._periodic.discard(_listing_name(event.jobstore, event.job_id))
        self._drop((event.jobstore, event.job_id))

    def _note_removal_of_all(self, event: Any) -> None:
        for key in self._added.copy():
            if event.alias in (None, key[0]):
                self._drop(key)

    def _drop(self, key: tuple[str, str]) -> None:
        self._added.pop(key, None)
        if self._one_offs.pop(key, None) is not None:
            self._one_off_claims.note_change(*key, _now(), None)
            self._one_off_claims.announce()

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
        """Look up a job by its name in tenure's job list.

        This avoids ``get_all_jobs``, because job stores delete any job whose function they cannot import while listing.
        """
        with self._jobstores_lock:
            if not self.running:
                raise UsageError("the scheduler is shut down")
            for alias, store in self._jobstores.items():
                job_id = name.removeprefix(_listing_name(alias, ""))
                with suppress(LookupError):
                    if _listing_name(alias, job_id) == name and (job := store.lookup_job(job_id)) is not None:
                        return job
        return None

    def _run_now(self, job: Any) -> None:
        job = copy_of(job)
        job.misfire_grace_time = None
        self._lookup_executor(job.executor).submit_job(job, [datetime.now(self.timezone)])

    def _note_state(self, event: Any) -> None:
        self._on_time_since = _now()
        if self.state != STATE_RUNNING:
            self._join_election()

    def _lease(self) -> Lease | None:
        latch = self._latch
        return None if latch is None or self.state != STATE_RUNNING else latch.lease

    def _join_election(self) -> Lease | None:
        """Join or leave the election according to the scheduler's state. Return the lease if elected."""
        with self._latch_lock:
            if self.state == STATE_PAUSED and self._latch is not None and self._latch.is_leader and self._busy():
                # Keep the lease. No other process can take over until these jobs finish, and ``resume`` can then
                # continue immediately.
                return None
            # Leave the election during interpreter shutdown, when thread pools no longer accept work.
            if self.state != STATE_RUNNING or getattr(threading, "_SHUTTING_DOWN", False):
                self._leave()
            elif self._latch is None:
                latch = LeaderLatch(
                    self._coordinator,
                    self._leader_name,
                    lease_time=self._lease_time,
                    on_elected=self._wake,
                    on_lost=self._finish,
                )
                latch.start()
                self._latch = latch
            return self._lease()

    def _leave(self) -> None:
        """Stop dispatching jobs. The lease is released in the background, after ``_finish`` returns."""
        with self._latch_lock:
            latch, self._latch = self._latch, None
            if latch is not None:
                self._closing = latch
                latch.close(wait=False)

    def _leave_and_wait(self) -> None:
        """Leave the election, and wait until the lease is released unless jobs are still running."""
        self._leave()
        self._one_off_claims.undo_unused()
        if self._closing is not None and not self._busy():
            self._closing.close()

    def _busy(self) -> bool:
        # Also count as busy during a scheduling round, because executors do not count a job until it has started.
        return self._in_round or any(
            any(executor._instances.copy().values()) for executor in self._executors.copy().values()
        )

    def _wake(self, cause: object) -> None:
        # Ignore errors from an asyncio scheduler that has just stopped, whose loop is missing or closed.
        with suppress(AttributeError, RuntimeError):
            self.wakeup()

    def _finish(self, lease: Lease) -> None:
        """Keep the lease until running jobs have finished, because ``max_instances`` is only enforced per process."""
        self._one_off_claims.undo_unused()
        self._claims.undo_unused(lease)
        while self._busy() and not lease.lost.wait(POLL_S):
            pass
        self._listing.finish(lease)

    def _standby_turn(self, job: Any, alias: str) -> float:
        """Return when a standby may run a job of a memory store, or infinity if only the leader does."""
        if not isinstance(job.trigger, DateTrigger) or job.next_run_time is None:
            return math.inf
        due: float = job.next_run_time.timestamp()
        is_left = self._added.get((alias, job.id), math.inf) <= self._one_offs.get((alias, job.id), -math.inf)
        return math.inf if is_left else due + HEAD_START_S

    def _next_standby_turn(self) -> float:
        """Return the earliest turn, or infinity if there is none before the next poll."""
        # ``get_next_run_time`` cannot tell, because on a standby the leader's jobs are overdue.
        until = datetime.now(timezone.utc) + timedelta(seconds=self._refresh)
        with self._jobstores_lock:
            stores = self._stores_for(None).items()
            turns = (self._standby_turn(job, alias) for alias, store in stores for job in store.get_due_jobs(until))
            try:
                return min(turns, default=math.inf)
            except Exception:
                # A round reports the broken store, and serves the others.
                return -math.inf

    def _stores_for(self, lease: Lease | None) -> dict[str, Any]:
        """Return the job stores from which this process may run jobs, by alias."""
        stores = self._jobstores.copy()
        return {alias: store for alias, store in stores.items() if lease is not None or self._in_memory(alias)}

    def _claim(self, job: Any, alias: str, now: datetime, lease: Lease | None) -> DueClaim | None:
        if lease is None and self._standby_turn(job, alias) > now.timestamp():
            return None
        added = self._added.get((alias, job.id), math.inf) if self._in_memory(alias) else None
        if added is not None and isinstance(job.trigger, DateTrigger):
            claim = self._one_off_claims.claim(job, alias, now, lease, added)
            if claim is None:
                self._one_offs[alias, job.id] = added
            return claim
        assert lease is not None
        paused = self._is_listed(job, alias) and self._listing.paused(_listing_name(alias, job.id))
        return self._claims.claim(job, alias, now, lease, added, paused=paused)

    def _use(self, claim: DueClaim) -> bool:
        return self._claims.use(claim) or self._one_off_claims.use(claim)

    def _forget(self, claim: DueClaim, lease: Lease) -> None:
        self._claims.forget(claim, lease)

    def _process_jobs(self) -> float | None:
        self._standby.poll(self._latch)
        return self._round(self._join_election(), self._claim)

    def _round(self, lease: Lease | None, claim: Claimer) -> float | None:
        """Run one round of APScheduler's scheduling loop. Return the seconds until the next round."""
        if self.state == STATE_RUNNING:
            self._one_off_claims.announce()
        if lease is None:
            return self._standby_round(claim)
        self._listing.lead(lease)
        began = _now()
        view = _Round(self, lease, claim)
        wait = self._dispatch_due_jobs(view)
        if view.postponed is None and view.failure is None:
            self._on_time_since = began
            self._sweep(began, lease)
        if view.failure is not None and self._step_down_after_failure(began):
            return 0.0
        return self._refresh if wait is None or view.postponed is not None else min(wait, self._refresh)

    def _standby_round(self, claim: Claimer) -> float | None:
        if self.state != STATE_RUNNING or self._latch is None:
            return self._refresh if self.state == STATE_RUNNING or self._latch is not None else None
        if self._next_standby_turn() <= _now():
            view = _Round(self, None, claim)
            self._dispatch_due_jobs(view)
            if view.postponed is not None or view.failure is not None:
                return self._refresh
        return min(max(self._next_standby_turn() - _now(), POLL_S), self._refresh)

    def _dispatch_due_jobs(self, view: _Round) -> float | None:
        """Run APScheduler's own round on ``view``, and log what went wrong. Return the wait that it asks for."""
        wait: float | None = None
        try:
            self._in_round = True
            wait = BaseScheduler._process_jobs(view)
        except Exception as error:
            view.failure = error
        finally:
            self._in_round = False
        if view.postponed is not None:
            logger.warning("apscheduler.postponed name=%s reason=%s", self._leader_name, view.postponed)
        if view.failure is not None and abs(_now() - self._error_logged_at) > self.jobstore_retry_interval:
            self._error_logged_at = _now()
            logger.error("apscheduler.failed name=%s", self._leader_name, exc_info=view.failure)
        return wait

    def _step_down_after_failure(self, now: float) -> bool:
        # Do not step down while jobs are running, because they keep the lease anyway. Also limit how often this
        # happens, so that the lease does not bounce between processes that all have the same fault.
        if self._busy() or abs(now - self._stepped_down) <= self.jobstore_retry_interval:
            return False
        logger.warning("apscheduler.stepped_down name=%s", self._leader_name)
        self._stepped_down = now
        self._leave()
        return True

    def _sweep(self, now: float, lease: Lease) -> None:
        """Periodically delete old claim records, because no new job could run once record storage is full."""
        if abs(now - self._swept) > SWEEP_S and self._lease() is lease:
            self._swept = now
            with suppress(RuntimeError):
                DaemonThread("tenure-sweep", self._delete_old_claims, now, lease).start()

    def _delete_old_claims(self, now: float, lease: Lease) -> None:
        self._claims.sweep(now - SWEEP_S, lease)
        self._one_off_claims.sweep(now)


class _View:
    """A proxy that overrides some attributes of an object and delegates the rest."""

    def __init__(self, target: Any, **own: Any) -> None:
        self._target = target
        vars(self).update(own)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)

    def __str__(self) -> str:
        return str(self._target)


class _Round(_View):
    """A proxy for the scheduler during one scheduling round. Its job stores only return runs claimed by
    this process.
    """

    def __init__(self, scheduler: _LeaderMixin, lease: Lease | None, claim: Claimer) -> None:
        super().__init__(scheduler)
        self._scheduler = scheduler
        self._held = lease
        self._claimer = claim
        # ``postponed`` is the backend error that prevented a claim. ``failure`` is an error from a job store or an
        # executor.
        self.postponed: CoordinationError | None = None
        self.failure: Exception | None = None

    @property
    def _jobstores(self) -> dict[str, _View]:
        return {
            alias: _View(store, get_due_jobs=partial(self._due, alias, store), update_job=partial(self._update, store))
            for alias, store in self._scheduler._stores_for(self._held).items()
        }

    def remove_job(self, job_id: str, alias: str) -> None:
        """Remove a job that has no runs left. That is not a change to announce."""
        self._scheduler._one_offs.pop((alias, job_id), None)
        self._scheduler.remove_job(job_id, alias)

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
        """Yield the claimed jobs. Each is claimed just before its dispatch, so a crash loses at most one run."""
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
                if not scheduler._use(claim):
                    continue
                yield _View(job, _get_run_times=partial(_times_of, claim))
            elif claim.first is None:
                self.remove_job(job.id, alias)
            else:
                job._modify(next_run_time=claim.first)
                store.update_job(job)
            # If the run time did not advance, the job was removed, so delete its record. Keep the record of an
            # in-memory job, because other processes still have their copies.
            if job.next_run_time == claim.found and self._held is not None and not scheduler._in_memory(alias):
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
    """Return the wall-clock time, which is the clock that APScheduler uses."""
    return datetime.now(timezone.utc).timestamp()


def _listing_name(alias: str, job_id: str) -> str:
    """Return the name of an APScheduler job in tenure's job list."""
    return job_id if alias == "default" else f"{alias}:{job_id}"


def _times_of(claim: DueClaim, now: datetime) -> list[datetime]:
    return claim.times


class BlockingScheduler(_LeaderMixin, _BlockingScheduler):
    """A ``BlockingScheduler`` that can run in many processes, of which only the leader dispatches jobs."""

    def _main_loop(self) -> None:
        try:
            super()._main_loop()
        finally:
            # Leave the election explicitly, because the scheduler's state is still "running" after Ctrl-C.
            self._leave_and_wait()


class BackgroundScheduler(BlockingScheduler, _BackgroundScheduler):
    """A ``BackgroundScheduler`` that can run in many processes, of which only the leader dispatches jobs.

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
    """An ``AsyncIOScheduler`` that can run in many processes, of which only the leader dispatches jobs.

    It claims runs in a separate thread, so that it does not block the event loop.
    """

    _claiming: futures.Future[tuple[Lease | None, Claimer]] | None = None

    def shutdown(self, *args: Any, **kwargs: Any) -> None:
        super().shutdown(*args, **kwargs)
        self._leave()
        # Wait for the release, because the application may close the coordinator next. This blocks the event loop for
        # at most ``TIMEOUT_S``.
        with suppress(RuntimeError):
            futures.wait([self._claim_thread.submit(self._leave_and_wait)], TIMEOUT_S)

    def _process_jobs(self) -> float | None:
        """Claim the due jobs in a thread, which then wakes the scheduler to dispatch them on the event loop."""
        claiming = self._claiming
        if claiming is None and self.state != STATE_RUNNING:
            self._join_election()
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
    def _claim_thread(self) -> DaemonExecutor:
        # Use a dedicated thread, because jobs may occupy all threads of the loop's default executor.
        return DaemonExecutor("tenure-apscheduler", 1)

    def _forget(self, claim: DueClaim, lease: Lease) -> None:
        self._claim_thread.submit(super()._forget, claim, lease)

    def _run_now(self, job: Any) -> None:
        self._eventloop.call_soon_threadsafe(super()._run_now, job)

    def _claim_all(self) -> tuple[Lease | None, Claimer]:
        self._standby.poll(self._latch)
        lease = self._join_election()
        now = datetime.now(self.timezone)
        claims: dict[tuple[str, str], DueClaim | None] = {}
        errors: list[Exception] = []
        for alias, store in self._stores_for(lease).items():
            try:
                with self._jobstores_lock:
                    jobs = [copy_of(job) for job in store.get_due_jobs(now)] if self.running else []
                for job in jobs:
                    if self.state == STATE_RUNNING and self._lease() is lease:
                        claims[alias, job.id] = self._claim(job, alias, now, lease)
            except Exception as error:
                errors.append(error)

        def prepared(job: Any, alias: str, now: datetime, lease: Lease | None) -> DueClaim | None:
            if errors and (alias, job.id) not in claims:
                raise errors[0]
            return claims.get((alias, job.id))

        return lease, prepared
