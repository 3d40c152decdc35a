"""APScheduler 3: start the same scheduler in many processes, and each job fires in one of them.

APScheduler's own round hands a job out first and moves it on in the job store afterwards. So a process that dies in between leaves the same
time to the next one. The round here writes each time down under the lease's token before the job is handed out.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from datetime import datetime
from functools import partial
from hashlib import sha256
from typing import Any, Final

from tenure._extras import extra
from tenure.cluster.client import Coordinator
from tenure.cluster.errors import CoordinationError, LeaseLostError
from tenure.latch import LeaderLatch
from tenure.options import ElectionOptions, require_one_leader

with extra("apscheduler"):
    from apscheduler.events import EVENT_JOB_MAX_INSTANCES, EVENT_JOB_SUBMITTED, JobSubmissionEvent
    from apscheduler.executors.base import MaxInstancesReachedError
    from apscheduler.schedulers.asyncio import AsyncIOScheduler as _AsyncIOScheduler
    from apscheduler.schedulers.background import BackgroundScheduler as _BackgroundScheduler
    from apscheduler.schedulers.base import STATE_RUNNING, BaseScheduler
    from apscheduler.schedulers.blocking import BlockingScheduler as _BlockingScheduler

__all__ = ["AsyncIOScheduler", "BackgroundScheduler", "BlockingScheduler"]

log = logging.getLogger(__name__)

# How late a job may be and still run, unless it says otherwise: while a leader is replaced, nobody hands out jobs.
MISFIRE_GRACE_S: Final = 60
# For one record. Meanwhile the job stores are locked.
CLAIM_TIMEOUT_S: Final = 1.0


class _LeaderMixin(BaseScheduler):
    """Only the process that leads hands out jobs.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``. Close it after the scheduler.
        leader_name: the name that is led: one for all schedulers that share a job store.
        leader_options: by default a lease of 3 s. That is how long jobs wait after the leading process was killed.
        refresh: seconds after which the leader looks for jobs that other processes have added.
        *args, **kwargs: as of the scheduler of APScheduler.
    """

    def __init__(
        self,
        *args: Any,
        coordinator: Coordinator,
        leader_name: str = "apscheduler",
        leader_options: ElectionOptions | None = None,
        refresh: float = 1.0,
        **kwargs: Any,
    ) -> None:
        self._coordinator = coordinator
        self._leader_name = leader_name
        self._refresh = refresh
        # By record: the token of a write that got no reply, and the last time before it. If it was applied, nobody has run for its times.
        self._unsure: dict[str, tuple[int, datetime | None]] = {}
        options = leader_options or ElectionOptions(lease_time=3.0)
        self._latch = LeaderLatch(coordinator, options, on_elected=lambda lease: self.wakeup())
        require_one_leader(self._latch.options, "a scheduler")
        kwargs["job_defaults"] = {"misfire_grace_time": MISFIRE_GRACE_S, **kwargs.get("job_defaults", {})}
        super().__init__(*args, **kwargs)

    @property
    def is_leader(self) -> bool:
        """Whether this process hands out the jobs now."""
        return self._latch.is_leader

    def start(self, *args: Any, **kwargs: Any) -> None:
        self._latch.start(self._leader_name)
        super().start(*args, **kwargs)

    def shutdown(self, *args: Any, **kwargs: Any) -> None:
        super().shutdown(*args, **kwargs)
        self._latch.close()

    def _process_jobs(self) -> float | None:
        """One round, as of ``BaseScheduler``. Returns the seconds until the next one; None: when somebody wakes it up."""
        wait, now = self._refresh, datetime.now(self.timezone)
        events: list[JobSubmissionEvent] = []
        with self._jobstores_lock:
            # Once ``shutdown`` has had this lock, no executor takes a job: what is due is left to the next process that leads.
            if self.state != STATE_RUNNING or not self.is_leader:
                return None
            for alias, store in self._jobstores.items():
                try:
                    for job in store.get_due_jobs(now):
                        events += self._hand_out(job, alias, store, now)
                    due = store.get_next_run_time()
                except CoordinationError as error:
                    # The job stays due in its store, for this process or for the next that leads.
                    log.warning("apscheduler.postponed name=%s reason=%s", self._leader_name, error)
                    wait = self._refresh
                    break
                except Exception:
                    # The jobs of the other stores must not wait for this one.
                    log.exception("apscheduler.job_store_failed name=%s store=%s", self._leader_name, alias)
                    continue
                if due is not None:
                    wait = min(wait, max(0.0, due.timestamp() - datetime.now(self.timezone).timestamp()))
        for event in events:
            self._dispatch_event(event)
        return wait

    def _hand_out(self, job: Any, alias: str, store: Any, now: datetime) -> list[JobSubmissionEvent]:
        run_times = job._get_run_times(now)
        if job.coalesce:
            run_times = run_times[-1:]
        events = []
        if claimed := self._claim(job.id, run_times):
            try:
                self._submit(job, claimed)
                events.append(JobSubmissionEvent(EVENT_JOB_SUBMITTED, job.id, alias, claimed))
            except MaxInstancesReachedError:
                log.warning("apscheduler.max_instances job=%s max=%d", job.id, job.max_instances)
                events.append(JobSubmissionEvent(EVENT_JOB_MAX_INSTANCES, job.id, alias, claimed))
            except Exception:
                # This run is lost, as with APScheduler alone. Other jobs must not wait for it.
                log.exception("apscheduler.not_submitted job=%s executor=%s", job.id, job.executor)
        following = job.trigger.get_next_fire_time(run_times[-1], now)
        if following is None:
            self.remove_job(job.id, alias)
            # Else each job that runs once would leave a record, until the nodes take no more. One that stays after an error does no harm.
            with suppress(CoordinationError):
                self._coordinator.records.delete(self._key(job.id), lease=self._latch.lease, timeout=CLAIM_TIMEOUT_S)
        else:
            job._modify(next_run_time=following)
            store.update_job(job)
        return events

    def _claim(self, job_id: str, run_times: list[datetime]) -> list[datetime]:
        """Those of the times that nobody has handed out yet; from now on this process has.

        Raises:
            CoordinationError: it is not known, or this process leads no more. Nothing may be handed out.
        """
        lease = self._latch.lease
        if lease is None:
            raise LeaseLostError(f"this process does not lead {self._leader_name!r} any more")
        key = self._key(job_id)
        record = self._coordinator.records.get(key, timeout=CLAIM_TIMEOUT_S)
        last = None if record is None else datetime.fromisoformat(record.value.decode())
        token, before = self._unsure.get(key, (0, None))
        if record is not None and record.token == token:
            last = before
        claimed = [at for at in run_times if last is None or at > last]
        if claimed:
            self._unsure[key] = lease.token, last
            value = claimed[-1].isoformat().encode()
            self._coordinator.records.put(key, value, lease=lease, timeout=CLAIM_TIMEOUT_S)
            del self._unsure[key]
        return claimed

    def _key(self, job_id: str) -> str:
        return f"{self._leader_name}/{sha256(job_id.encode()).hexdigest()[:32]}"

    def _submit(self, job: Any, run_times: list[datetime]) -> None:
        self._lookup_executor(job.executor).submit_job(job, run_times)

    def _real_add_job(self, job: Any, jobstore_alias: str, replace_existing: bool) -> None:
        """A job that each process adds as it starts keeps its next time: else it would never run while processes come and go."""
        if replace_existing and not hasattr(job, "next_run_time"):
            stored = self._lookup_jobstore(jobstore_alias).lookup_job(job.id)
            if stored is not None and str(stored.trigger) == str(job.trigger):
                job._modify(next_run_time=stored.next_run_time)
        super()._real_add_job(job, jobstore_alias, replace_existing)


class BackgroundScheduler(_LeaderMixin, _BackgroundScheduler):
    """APScheduler's ``BackgroundScheduler`` for many processes with one job store. Give it a ``coordinator``.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     scheduler = BackgroundScheduler(coordinator=coordinator)
    ...     job = scheduler.add_job(print, "interval", hours=1, args=["fired"])
    ...     scheduler.start()
    ...     scheduler.shutdown()
    """


class BlockingScheduler(_LeaderMixin, _BlockingScheduler):
    """APScheduler's ``BlockingScheduler`` for many processes with one job store."""


class AsyncIOScheduler(_LeaderMixin, _AsyncIOScheduler):
    """APScheduler's ``AsyncIOScheduler`` for many processes with one job store. Its rounds run on a thread, so they hold up no loop."""

    def wakeup(self) -> None:
        self._eventloop.call_soon_threadsafe(self._begin_round)

    def _begin_round(self) -> None:
        self._stop_timer()
        loop = self._eventloop
        if loop is not None:
            loop.run_in_executor(None, self._process_jobs).add_done_callback(self._end_round)

    def _end_round(self, ended: asyncio.Future[float | None]) -> None:
        if self._eventloop is not None and not ended.cancelled():
            self._start_timer(ended.result())

    def _submit(self, job: Any, run_times: list[datetime]) -> None:
        self._eventloop.call_soon_threadsafe(partial(super()._submit, job, run_times))
