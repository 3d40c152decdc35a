"""The dispatcher, which manages all of a process's started jobs with the same ``lease_time`` under one lease.

It runs on the backend's I/O thread, and passes each attempt to the job's own threads or event loop. It learns about new
runs and operator commands from notifications, and also polls in case a notification is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import Any, Final
from weakref import WeakKeyDictionary

from tenure.core.backend import Backend
from tenure.core.coordinator import AsyncBaseCoordinator
from tenure.core.errors import Unavailable, VersionConflictError
from tenure.core.runtime import logs
from tenure.core.runtime.env import Timer
from tenure.electors.context import AnyLease
from tenure.jobs import capacity, states, sweep
from tenure.jobs.attempt.claim import Claim, owner_of
from tenure.jobs.records import Entry, Owner, WorkerRecord
from tenure.jobs.storage import NOTIFY, JobStorage, Message
from tenure.jobs.ticker import register
from tenure.jobs.transactions.outbox import OutboxMover
from tenure.jobs.worker.roster import Roster
from tenure.jobs.worker.served import ServedJob, log_retry

log = logs.Logger(__name__)

# The queue's poll interval while notifications work. Without them, it is ``POLL_FRACTION * promises.poll_interval``.
POLL_S: Final = 5.0
POLL_FRACTION: Final = 0.2
POLL_MIN_S: Final = 0.05
ROSTER_S: Final = 20.0
RETRY_S: Final = 1.0
# How often delayed runs are moved into the queue. It must be well below ``DUE_SOON_S`` so that they start on time.
PROMOTE_S: Final = 50.0
# If a run is still executing after this long, its owner is recorded in its queue entry.
MARK_AFTER_S: Final = 1.0
HISTORY_S: Final = 2.0
# If one job's backlog fills the first page of the queue, each poll lists this many other jobs separately. The second
# limit applies when the backend has no notifications.
JOBS_PER_POLL: Final = 4
JOBS_PER_UNNOTIFIED_POLL: Final = 20
# Poll this long after a burst of ``records.watch`` notifications, because one of them may have been overwritten.
BURST_S: Final = 0.25
# Delays after which the first three workers read the outbox when notified. The others wait for their next poll.
OUTBOX_STAGGER_S: Final = (0.0, 0.5, 1.0)
SKEW_WARNING_S: Final = 30.0

_dispatchers: Final[WeakKeyDictionary[Backend, dict[float, JobDispatcher]]] = WeakKeyDictionary()


def serve(served: ServedJob) -> None:
    """Add a job to its dispatcher, creating one if needed. This is thread-safe and returns immediately."""
    coordinator, lease_time = served.job.storage.coordinator.aio, served.job.lease_time
    backend = coordinator._backend

    def add() -> None:
        if backend.loop.closing:
            served.gone.set_result(None)
            return
        running = _dispatchers.setdefault(backend, {})
        dispatcher = running.get(lease_time) or running.setdefault(lease_time, JobDispatcher(coordinator, lease_time))
        dispatcher.add(served)

    if not backend.loop.post(add):
        served.gone.set_result(None)


class _Session:
    """The ``Worker`` implementation for one lease of the dispatcher. It is replaced when that lease is lost."""

    in_callers_thread = False

    def __init__(self, dispatcher: JobDispatcher, lease: AnyLease) -> None:
        self._dispatcher, self._post = dispatcher, dispatcher.backend.loop.post
        self.lease = lease
        self.record = WorkerRecord(owner_of(lease), lease.node_id)
        self.controls_age_s = 0.0
        # Wait almost indefinitely, because giving up would lose this worker's place in the wait queue.
        self.resource_wait_s = 24 * 3600.0

    def is_alive(self, owner: Owner) -> bool | None:
        return self._dispatcher.roster.is_alive(owner)

    def began(self, claim: Claim) -> None:
        self._post(self._dispatcher.began, claim, claim.run.entry)

    def ended(self, claim: Claim) -> None:
        self._post(self._dispatcher.ended, claim)


class JobDispatcher:
    """Finds and dispatches runs for a set of jobs. Implements ``Host``, and must only be used on the I/O thread."""

    def __init__(self, coordinator: AsyncBaseCoordinator, lease_time: float) -> None:
        self.storage, self.backend = JobStorage(coordinator), coordinator._backend
        self.roster = Roster(self.storage, self._workers_changed)
        self.executing: dict[tuple[str, str], tuple[str | None, list[Callable[[], object]]]] = {}
        self._coordinator, self._lease_time = coordinator, lease_time
        self._served: list[ServedJob] = []
        self._leaving: list[ServedJob] = []
        self._session: _Session | None = None
        # Maps each claimed run to the time at which to write this worker into its queue entry, and to whether
        # ``began()`` added the run to ``self.executing``.
        self._claims: dict[Claim, tuple[float, bool]] = {}
        # The jobs whose queues the next poll must list, even if another job has a backlog.
        self._unlisted: set[str] = set()
        self._abandoned: list[Claim] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._background: dict[str, tuple[object, asyncio.Task[Any]]] = {}
        self._due = dict.fromkeys(("roster", "queue", "promote"), 0.0)
        self._due |= dict.fromkeys(("mark", "history", "outbox"), math.inf)
        self._mover = OutboxMover(self.storage)
        self._wakeup = asyncio.Event()
        self._wake_at = math.inf
        self._timer: Timer | None = None
        self._last_message = -math.inf
        self._last_wall = 0.0
        self._skewed = self._closed = False
        self._losses: object = ()
        self._unsubscribe = self._subscribe()
        self.backend.loop.open_calls[self] = None
        self.spawn(self._run())

    # Adding and removing jobs.

    def add(self, served: ServedJob) -> None:
        served.attach(self)
        served.job.abandoned.changed = lambda: self.backend.loop.post(self._schedule, "queue")
        self._served.append(served)
        self._schedule("queue")

    def idle(self, served: ServedJob) -> None:
        if served.stopping and not served.busy and served in self._served:
            served.stop_timer()
            self._served.remove(served)
            self._leaving.append(served)
        if served.stopping:
            self._wakeup.set()
        if self._closed and not any(each.busy for each in self._served):
            self._end()

    def close(self) -> None:
        """Called when the coordinator closes. The lease is released once all attempts have ended."""
        self._closed = True
        self._leave()
        for task in self._tasks:
            task.cancel()
        if not any(each.busy for each in self._served):
            self._end()

    def _leave(self) -> None:
        running = _dispatchers.get(self.backend, {})
        if running.get(self._lease_time) is self:
            del running[self._lease_time]
            self._unsubscribe()
        for served in self._served:
            served.stop_timer()
        if self._timer is not None:
            self._timer.cancel()

    def _end(self) -> None:
        self.backend.loop.open_calls.pop(self, None)
        if self._session is not None:
            self._session.lease._release_soon()
        self._session = None
        for served in (*self._served, *self._leaving):
            served.gone.set_result(None)
        self._served, self._leaving = [], []

    # Callbacks for jobs and executors.

    @property
    def worker(self) -> _Session | None:
        session = self._session
        return None if session is None or self._closed or session.lease._state.over() else session

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work, name="tenure jobs")
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def finish_executing(self, job: str, run_slot: str) -> None:
        for callback in self.executing.pop((job, run_slot), (None, []))[1]:
            callback()
        if self._abandoned:
            self._wakeup.set()

    def began(self, claim: Claim, entry: str | None) -> None:
        key = (claim.run.job, claim.slot)
        self._claims[claim] = (self.storage.monotonic() + MARK_AFTER_S, key not in self.executing)
        self.executing.setdefault(key, (entry, []))
        self._schedule("mark", MARK_AFTER_S)

    def ended(self, claim: Claim) -> None:
        if not claim.settled:
            self._abandoned.append(claim)
        if self._claims.pop(claim)[1]:
            self.finish_executing(claim.run.job, claim.slot)
        self._schedule("history", HISTORY_S)

    # Methods that receive and handle notifications.

    def _subscribe(self) -> Callable[[], object]:
        if self.backend.carries_messages:
            return self.backend.subscribe(self._on_message)
        listeners = self.storage.shared.listeners
        listeners.append(self._on_message)
        return lambda: listeners.remove(self._on_message)

    @property
    def _watches(self) -> bool:
        return not self.backend.carries_messages and self.backend.promises.watches

    @property
    def _is_notified(self) -> bool:
        return self.backend.receives_remote_messages() or self._watches

    async def _watch_messages(self, after: int) -> None:
        async with self._coordinator.records.watch(NOTIFY) as watch:
            async for _, record in watch:
                if record is not None and record.version > after:
                    if self.storage.monotonic() - self._last_message < BURST_S / 10:
                        self._schedule("queue", BURST_S)
                    self._last_message = self.storage.monotonic()
                    self._on_message(record.value.decode("ascii", "replace"))

    def _on_message(self, text: str) -> None:
        message = Message.parse(text)
        if not text or (message is not None and message.kind == "control"):
            self.storage.shared.changes += 1
            self._wakeup.set()
        if message is None:
            if not text:
                self._schedule("queue")
                self._schedule("roster")
        elif message.run is not None:
            for served in self._served:
                if served.job.name == message.job:
                    served.notified(message.run)
        elif message.kind == "cancel":
            for claim in self._claims:
                if (claim.run.job, claim.slot) == (message.job, message.name) and claim.token:
                    self._spawn_guarded(functools.partial(claim.is_current, self.storage))
        elif message.kind == "outbox" and any(served.job.name == message.job for served in self._served):
            if (rank := self.roster.rank(message.job, 1, message.job)) < len(OUTBOX_STAGGER_S):
                self._schedule("outbox", OUTBOX_STAGGER_S[rank])
        elif message.kind == "died":
            self.roster.died(message.name)
        elif message.kind == "workers":
            self._schedule("roster")

    def _workers_changed(self, left: dict[str, set[int]]) -> None:
        """Handle workers joining or leaving.

        ``left`` maps each job that lost workers to the hashes of the job definitions that those workers used.
        """
        for served in self._served:
            if (fingerprints := left.get(served.job.name)) is not None:
                served.reconsider()
                self._unlisted.add(served.job.name)
                if served.registered and fingerprints - {served.fingerprint}:
                    # Register again, because the stored registration may show the departed worker's schedule.
                    served.registered = False
        self._schedule("queue")

    # The main loop.

    def _schedule(self, task_name: str, delay_s: float = 0.0) -> None:
        at = self.storage.monotonic() + delay_s
        if at < self._due[task_name]:
            self._due[task_name] = at
            self._wake(at)

    def _wake(self, at: float) -> None:
        if at < self._wake_at and not self._closed:
            if self._timer is not None:
                self._timer.cancel()
            self._wake_at = at
            if (delay_s := at - self.storage.monotonic()) <= 0:
                self._wakeup.set()
            else:
                self._timer = self.backend.loop.call_later(delay_s, self._wakeup.set)

    async def _run(self) -> None:
        while True:
            self._wakeup.clear()
            self._wake_at = math.inf
            for served in list(self._served):
                if served.stopping and not served.busy:
                    self.idle(served)
            if not self._served:
                break
            worked = await self._guarded(self._round())
            leaving, self._leaving = self._leaving, []
            for served in leaving:
                await self._guarded(self.storage.record_history(served.job.name))
                served.gone.set_result(None)
            if worked:
                self._wake(min(self._due.values()))
            else:
                self._wakeup.clear()
                self._wake_at = math.inf
                self._wake(self.storage.monotonic() + min(RETRY_S, self._lease_time / 10))
            if not any(served.stopping and not served.busy for served in self._served) and self._served:
                await self._wakeup.wait()
        await self._shut_down()

    async def _shut_down(self) -> None:
        self._leave()
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()
        try:
            if (session := self._session) is not None:
                await self.storage.release(session.lease)
                await self._guarded(self.storage.remove_worker(session.lease.name))
            for served in self._leaving:
                await self._guarded(self.storage.record_history(served.job.name))
        finally:
            self._end()

    def _spawn_guarded(self, work: Callable[[], Awaitable[object]]) -> asyncio.Task[Any]:
        """Call ``work`` inside a new task, so that cancelling the task early leaves no coroutine unawaited."""

        async def guarded() -> None:
            await self._guarded(work())

        return self.spawn(guarded())

    async def _guarded(self, work: Awaitable[object], name: str = "") -> bool:
        try:
            await work
        except Exception as error:
            log_retry(self.storage, name or ",".join(sorted({each.job.name for each in self._served})[:3]), error)
            return False
        return True

    async def _round(self) -> None:
        session = self.worker or await self._new_session()
        self._check_clocks()
        notified = self._is_notified
        poll_s = POLL_S if notified else max(POLL_MIN_S, POLL_FRACTION * self.backend.promises.poll_interval)
        # While notifications work, pause and cancel commands are read on every second poll, so executors can use the
        # cached copy.
        session.controls_age_s = 3 * poll_s if notified else poll_s
        await self.storage.refresh_controls((1.5 if notified else 0.9) * poll_s)
        await self._register()
        await self._advertise(session)
        if self._watches:
            after = session.record.revision
            self._keep_running("messages", True, lambda: self._watch_messages(after))
        await self._run_if_due("roster", ROSTER_S, self._refresh_roster)
        watched = self.roster.next_worker()
        self._keep_running("neighbour", watched, lambda: self.roster.watch(watched or "", self._lease_time))
        for served in self._served:
            served.follow(self.storage.control(served.job.name))
        await self._clear_abandoned()
        await self._run_if_due("queue", poll_s, self._poll)
        await self._run_if_due("outbox", math.inf, self._start_outbox_mover)
        await self._run_if_due("mark", math.inf, self._mark_claims)
        await self._run_if_due("history", math.inf, self._record_history)
        await self._run_if_due("promote", PROMOTE_S, self._start_promoting)
        self._start_sweep()

    async def _run_if_due(self, name: str, every_s: float, work: Callable[[], Awaitable[None]]) -> None:
        if (now := self.storage.monotonic()) >= self._due[name]:
            self._due[name] = now + every_s * (1 - self.storage.random() / 10)
            try:
                await work()
            except BaseException:
                self._due[name] = now
                raise

    def _keep_running(self, name: str, subject: object, work: Callable[[], Awaitable[None]]) -> None:
        """Keep one background task running under ``name``. A new ``subject`` restarts it, and None stops it."""
        before, task = self._background.get(name, (None, None))
        if task is not None and before != subject:
            task.cancel()
        if subject is not None and (task is None or task.done() or before != subject):
            self._background[name] = (subject, self._spawn_guarded(work))
        elif subject is None:
            self._background.pop(name, None)

    # Methods that manage this worker's lease.

    async def _new_session(self) -> _Session:
        """Acquire a worker lease under a new name. Any claims made under the previous lease are abandoned."""
        if self._session is not None:
            self._session.lease._release_soon()
            self._session = None
        lease = await self.storage.acquire(self.storage.new_worker_name(), self._lease_time)
        if lease is None:
            raise Unavailable("the worker could not acquire its lease", "it will retry automatically with a new name")
        self._session = _Session(self, lease)
        lease.lost.on_set(lambda: self.backend.loop.run_or_post(self._wakeup.set))
        self.roster.joined(lease.name)
        self._reset_caches()
        return self._session

    def _reset_caches(self) -> None:
        """Discard cached state and register all jobs again, because the store may have lost this worker's writes."""
        self.storage.shared.changes += 1
        for served in self._served:
            served.registered = None if served.registered is None else False
            served.finder.forget_owners()
        self._schedule("roster")
        self._schedule("queue")

    def _check_clocks(self) -> None:
        wall, server = self.storage.clocks()
        if (skewed := abs(wall - server) > SKEW_WARNING_S) and not self._skewed:
            log.warning(
                "job.clock_skew ahead_s=%.0f hint=this machine's clock differs from the server's", wall - server
            )
        if min(wall, server) < self._last_wall - 1.0:
            for served in self._served:
                served.clock_went_back()
        self._skewed, self._last_wall = skewed, min(wall, server)

    # Periodic tasks.

    async def _register(self) -> None:
        # An idle worker has no other reason to ask whether a failover lost writes, but it has to repair the queue.
        with contextlib.suppress(Unavailable):
            await self.storage.losses()
        losses = self.backend.known_losses()
        if losses is not None and losses != self._losses:
            self._reset_caches()
            self._losses = losses
            # Check the schedules now, because their latest runs may have been lost.
            for served in self._served:
                served.reconsider()
        waiting = [served for served in self._served if not served.registered and not served.stopping]

        async def guarded(served: ServedJob) -> bool:
            return await self._guarded(self._register_one(served), served.job.name)

        if any(await asyncio.gather(*map(guarded, waiting))):
            self._schedule("queue")

    async def _register_one(self, served: ServedJob) -> None:
        job, first = served.job, served.registered is None
        await register(job, self.storage, first=first)
        served.sweep_at = await sweep.next_sweep_at(job, self.storage)
        served.registered = True
        self._unlisted.add(job.name)
        if first and not job.accept_lost_writes and not job.single_attempt and self.storage.may_lose_writes():
            log.warning(
                "job.may_lose_writes name=%s store=%s hint=steps without key_ttl or connection will be refused "
                "unless the job has accept_lost_writes=True",
                job.name,
                self.backend.promises.store,
            )

    async def _advertise(self, session: _Session) -> None:
        jobs: dict[str, int] = {}
        saturated: dict[str, int] = {}
        for served in self._served:
            # Keep listing a closing job in this worker's record until its last attempt ends, so that other workers take
            # over only after its final write.
            if (job := served.job).abandoned.is_full:
                saturated[job.name] = job.abandoned.limit
            elif served.registered is not None:
                jobs[job.name] = max(job.version, jobs.get(job.name, 0))
        if (jobs, saturated) != (session.record.jobs, session.record.saturated) or not session.record.revision:
            fingerprints = session.record.fingerprints | {each.job.name: each.fingerprint for each in self._served}
            record = replace(session.record, jobs=jobs, fingerprints=fingerprints, saturated=saturated)
            await self.storage.advertise(record)
            session.record = record

    async def _refresh_roster(self) -> None:
        if not await self.roster.refresh() and self._session is not None:
            self._session.record.revision = 0
            self._reset_caches()

    async def _poll(self) -> None:
        """Read the first page of the shared queue, then list separately any jobs that the page does not fully cover."""
        storage = self.storage
        await self._start_outbox_mover()
        began, accepting = storage.now(), [served for served in self._served if served.wants_runs]
        by_job: defaultdict[str, list[Entry]] = defaultdict(list)
        # The page has all entries of the jobs whose names sort before this value.
        complete_before = "~"
        async for entries, last in storage.queue():
            for entry in entries:
                by_job[entry.run.job].append(entry)
            if not last:
                complete_before = entries[-1].run.job + "/" if entries and self.backend.lists_in_order else ""
            break
        others = []
        for served in accepting:
            if served.job.name + "/" < complete_before:
                listing = served.finder.begin_listing(began)
                served.finder.add_entries(listing, by_job[served.job.name])
                served.finder.end_listing(listing, storage.now(), complete=True)
            else:
                others.append(served)
        urgent, self._unlisted = self._unlisted, set()
        quota = JOBS_PER_POLL if self._is_notified else JOBS_PER_UNNOTIFIED_POLL
        for place, served in enumerate(sorted(others, key=lambda each: each.finder.listed_at)):
            if place < quota or served.job.name in urgent:
                served.list_now()
        for served in self._served:
            served.dispatch()

    async def _clear_abandoned(self) -> None:
        """Release the claims of attempts whose outcome could not be saved, or whose claim was never confirmed."""
        for claim in list(self._abandoned):
            key = (claim.run.job, claim.slot)
            if key in self.executing:
                continue
            if self._session is not None and claim.worker_lease is self._session.lease:
                self.executing[key] = (None, [])
                try:
                    await self._clear(claim)
                finally:
                    self.finish_executing(*key)
            else:
                # The lease has ended, so the run is no longer claimed. List the queue again, because this worker
                # ignored the run's entry while executing it.
                self._workers_changed({claim.run.job: set()})
            self._abandoned.remove(claim)

    async def _clear(self, claim: Claim) -> None:
        storage = self.storage
        while (run := await storage.load(claim.run.job, claim.slot)) is not None and not run.finished:
            with contextlib.suppress(VersionConflictError):
                if run.owner == claim.owner:
                    await storage.apply(run, states.abandoned(run))
                elif run.owner is None and run.revision == claim.run.revision:
                    # The claiming write may still be in flight. Changing the run's version makes it fail.
                    await storage.apply(run, states.requeued(run))
                elif run.revision == claim.run.revision:
                    await storage.save(run)
                elif run.owner is None and run.instance == claim.run.instance:
                    await storage.announce(run)
                return

    async def _mark_claims(self) -> None:
        now = self.storage.monotonic()
        for claim, (at, entered) in list(self._claims.items()):
            if at > now or not claim.token:
                self._schedule("mark", at - now if at > now else MARK_AFTER_S)
            elif claim in self._claims and (entry := claim.run.entry) is not None and claim.run.owner is not None:
                self._claims[claim] = (math.inf, entered)
                await self.storage.mark_claimed(entry, claim.owner)

    async def _record_history(self) -> None:
        for name in sorted({served.job.name for served in self._served}):
            await self._guarded(self.storage.record_history(name), name)

    async def _start_outbox_mover(self) -> None:
        if self.backend.outbox is not None:
            self._mover.wanted = True
            self._keep_running("outbox", True, self._mover.drain)

    async def _start_promoting(self) -> None:
        self._keep_running("promote", True, lambda: sweep.promote(self.storage))
        if await capacity.usage(self.storage) > sweep.EARLY_SWEEP_THRESHOLD:
            for served in self._served:
                served.attempts = sweep.ARCHIVE_AFTER_ATTEMPTS

    def _start_sweep(self) -> None:
        now = self.storage.earliest()
        due = [
            each
            for each in self._served
            if each.sweep_at <= now or sweep.needs_early_sweep(self.storage, each.attempts)
        ]
        if due and not ("sweep" in self._background and not self._background["sweep"][1].done()):
            served = min(due, key=lambda each: each.sweep_at)
            self._keep_running("sweep", served, lambda: self._sweep(served))

    async def _sweep(self, served: ServedJob) -> None:
        early, served.attempts = sweep.needs_early_sweep(self.storage, served.attempts), 0
        served.sweep_at = self.storage.earliest() + min(sweep.interval(served.job), sweep.RETRY_S)
        await sweep.sweep_if_due(served.job, self.storage, early=early)
        served.sweep_at = await sweep.next_sweep_at(served.job, self.storage)
        # Wake the main loop, because another job may also be due for a sweep.
        self._wakeup.set()
