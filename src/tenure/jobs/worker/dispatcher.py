"""The dispatcher, which connects the periodic tasks of all of a process's started jobs with the same ``lease_time``.

It runs on the backend's I/O thread. It passes notifications on to those tasks, and also polls in case one is lost.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Final
from weakref import WeakKeyDictionary

from tenure.core.api.coordinator import AsyncBaseCoordinator
from tenure.core.backend import Backend
from tenure.jobs.attempt.claim import Claim, Worker
from tenure.jobs.storage import NOTIFY, JobStorage, Message, capacity
from tenure.jobs.transactions.outbox import OutboxMover
from tenure.jobs.worker.cleaner import Cleaner
from tenure.jobs.worker.fetcher import Feed, Fetcher
from tenure.jobs.worker.membership import WorkerMembership, fingerprint_of
from tenure.jobs.worker.periodic import PeriodicTasks
from tenure.jobs.worker.rescuer import Rescuer
from tenure.jobs.worker.ring import Ring
from tenure.jobs.worker.served import ServedJob
from tenure.runtime.errors import CoordinationError

# The poll interval while notifications work. Without them, it is ``POLL_FRACTION * promises.poll_interval``.
POLL_S: Final = 5.0
POLL_FRACTION: Final = 0.2
POLL_MIN_S: Final = 0.05
# However often a worker polls for runs, it checks the running runs and the outbox at most this often.
RESCUE_MIN_S: Final = 1.0
# The wake-up for an outbox row comes before its commit. The worker therefore looks again after pauses of this fraction
# of the time since the wake-up, until they are as long as those between polls.
OUTBOX_PAUSE_FRACTION: Final = 0.5
OUTBOX_PAUSE_MIN_S: Final = 0.01

_dispatchers: Final[WeakKeyDictionary[Backend, dict[float, JobDispatcher]]] = WeakKeyDictionary()


def serve(served: ServedJob) -> None:
    """Add a job to its dispatcher, creating one if needed. This is thread-safe and returns immediately."""
    coordinator = served.job.storage.coordinator.aio
    lease_time = served.job.options.lease_time
    backend = coordinator._backend

    def add() -> None:
        if backend.loop.closing:
            _mark_gone(served)
            return
        running = _dispatchers.setdefault(backend, {})
        dispatcher = running.get(lease_time) or running.setdefault(lease_time, JobDispatcher(coordinator, lease_time))
        dispatcher.add(served)

    if not backend.loop.post(add):
        _mark_gone(served)


def _mark_gone(served: ServedJob) -> None:
    served.runner.close()
    for future in (served.idle, served.gone):
        if not future.done():
            future.set_result(None)


class JobDispatcher:
    """Implements ``Host`` for a set of jobs. Must only be used on the I/O thread."""

    def __init__(self, coordinator: AsyncBaseCoordinator, lease_time: float) -> None:
        self.storage = JobStorage(coordinator)
        self.backend = coordinator._backend
        self._coordinator = coordinator
        self._lease_time = lease_time
        self._served: list[ServedJob] = []
        self._leaving: list[ServedJob] = []
        self._checks_registrations = False
        self._rescue_at = 0.0
        self._outbox_woken_at = -math.inf
        periodic_tasks = self._periodic_tasks = PeriodicTasks(self.storage, lease_time, self._name)
        self._keeper = periodic_tasks.add(self._keep_up)
        self._poller = periodic_tasks.add(self._poll)
        self._watcher = periodic_tasks.add(self._watch_messages)
        self._mover = periodic_tasks.add(self._move_outbox)
        self._membership = WorkerMembership(self.storage, lease_time, self._served, self._wake, self._attempt_ended)
        self._rescuer = Rescuer(periodic_tasks, lambda: self.worker, self._checks_running_runs)
        self._ring = Ring(periodic_tasks, lease_time, self._rescuer.died, self._record_lost)
        self._fetcher = Fetcher(periodic_tasks, self.is_responsible, self._expect_outbox_rows)
        self._cleaner = Cleaner(periodic_tasks, self._served)
        self._unsubscribe = self.backend.subscribe(self._woken, self._on_message)
        self.backend.loop.open_calls[self] = None

    def _name(self) -> str:
        return ",".join(sorted({each.job.name for each in self._served})[:3])

    # Adding and removing jobs.

    def add(self, served: ServedJob) -> None:
        served.attach(self)
        served.job.local.abandoned.changed = lambda: self.backend.loop.post(self._saturation_changed, served)
        self._served.append(served)
        self._fetcher.feeds.append(served.feed)
        self._keeper.request()

    def job_ended(self, served: ServedJob) -> None:
        if served in self._served:
            self._served.remove(served)
            self._leaving.append(served)
            served.idle.set_result(None)
            self._keeper.request()
        if self._periodic_tasks.stopped and not any(each.tasks for each in self._served):
            self._end()

    def close(self) -> None:
        """Called when the coordinator closes. The lease is released once all attempts have ended."""
        self._detach()
        self._periodic_tasks.stop()
        for served in self._served:
            served.job.local.stopping.set()
        if not any(each.tasks for each in self._served):
            self._end()

    def _detach(self) -> None:
        running = _dispatchers.get(self.backend, {})
        if running.get(self._lease_time) is self:
            del running[self._lease_time]
            self._unsubscribe()
        for served in self._served:
            served.stop_timer()

    def _end(self) -> None:
        self._periodic_tasks.stop()
        self.backend.loop.open_calls.pop(self, None)
        self._membership.release()
        for served in (*self._served, *self._leaving):
            _mark_gone(served)
        self._served.clear()

    async def _remove_leaving(self) -> None:
        """Remove the jobs that have stopped. An error is ignored, because the backend may never come back."""
        is_last = not self._served
        leaving = list(self._leaving)
        if is_last:
            self._detach()
        with contextlib.suppress(CoordinationError):
            await self._fetcher.remove([served.feed for served in leaving])
            for served in leaving:
                await self.storage.record_history(served.job.name)
            await self.storage.note_departure({each.job.name for each in leaving if each.registered is not None})
            if is_last:
                await self._membership.leave(has_claims=self._rescuer.has_unsettled)
            elif (worker := self.worker) is not None:
                await self._membership.advertise(worker)
                await self.storage.notify(Message("left", str(fingerprint_of(leaving))))
        for served in leaving:
            self._leaving.remove(served)
            _mark_gone(served)
        if is_last:
            self._end()

    # Callbacks for the jobs and the periodic tasks.

    @property
    def worker(self) -> Worker | None:
        return None if self._periodic_tasks.stopped else self._membership.worker

    def is_responsible(self, duty: str) -> bool:
        return self._ring.is_responsible(duty)

    def _checks_running_runs(self) -> bool:
        # The duty moves with each poll, because a dead worker keeps its part of the ring until its lease has ended.
        return self.is_responsible(f"rescue {self.storage.now() // POLL_S}")

    def check_feed(self, feed: Feed) -> None:
        self._fetcher.check([feed])

    def _attempt_ended(self, claim: Claim) -> None:
        if not self._periodic_tasks.stopped:
            self._rescuer.ended(claim)
            self._cleaner.attempt_ended(claim.job)

    def _saturation_changed(self, served: ServedJob) -> None:
        if served in self._served:
            self._keeper.request()
            served.reconsider()

    def _wake(self) -> None:
        self.backend.loop.post(self._keeper.request)

    def _expect_outbox_rows(self) -> None:
        self._outbox_woken_at = self.storage.monotonic()
        self._mover.request()

    def _record_lost(self) -> None:
        self._membership.forget_writes()
        self._keeper.request()

    # Methods that receive and handle notifications.

    async def _watch_messages(self) -> float:
        """Receive the notifications of a backend that cannot attach them to writes."""
        record = self._membership.record
        async with self._coordinator.records.watch(NOTIFY) as watch:
            async for _, found in watch:
                if found is not None and found.version > (record.revision if record else 0):
                    self._on_message(found.value.decode("ascii", "replace"))
        return self._periodic_tasks.retry_s

    def _woken(self, name: str) -> None:
        self._fetcher.woken(name)
        if not name:
            # The connection was broken, so the store may have failed over or been restored.
            self.storage.doubt_writes()
            if self.backend.promises.records == "may_lose_writes":
                # That can bring back this worker's old claims. On other backends, ``_keep_up`` learns of the loss.
                self._rescuer.check()

    def _on_message(self, text: str) -> None:
        """Handle a notification. It is empty if notifications may have been missed."""
        kind, subject = Message.parse(text) or ("unknown" if text else "missed", "")
        if kind in ("control", "missed"):
            self.storage.shared.changes += 1
            self._keeper.request()
        if kind == "missed":
            self.storage.doubt_writes()
            self._ring.refresher.request()
        elif kind == "joined":
            self._ring.joined(subject)
        elif kind == "left":
            self._worker_left(subject)
        elif kind == "cancel" and (worker := self.worker) is not None:
            for claim in worker.claims:
                if claim.key == subject:
                    claim.recheck()

    def _worker_left(self, fingerprint: str) -> None:
        if fingerprint != str(fingerprint_of(self._served)):
            self._checks_registrations = True
            self._keeper.request()
        for served in list(self._served):
            if served.schedule is not None and served.schedule.blocked:
                served.reconsider()

    # The dispatcher's own periodic tasks.

    def _poll_s(self, *, notified: bool) -> float:
        return POLL_S if notified else max(POLL_MIN_S, POLL_FRACTION * self.backend.promises.poll_interval)

    async def _keep_up(self) -> float:
        """Renew what this worker knows about the backend, and what the backend knows about it."""
        if self._leaving:
            await self._remove_leaving()
        if not self._served:
            return math.inf
        membership = self._membership
        notified = self.backend.is_woken_remotely() or not self.backend.carries_messages
        worker = self.worker or await membership.join()
        poll_s = self._poll_s(notified=notified)
        membership.check_clocks()
        await self._refresh_controls(worker, poll_s, notified=notified)
        await capacity.recheck(self.storage)
        if await membership.has_new_loss():
            self._rescuer.check()
        if self._checks_registrations:
            self._checks_registrations = False
            await membership.check_registrations()
        registered = await membership.register()
        if await membership.advertise(worker):
            self._joined(worker)
        self._update_jobs(registered)
        return (
            poll_s if all(served.registered for served in self._served) else min(poll_s, self._periodic_tasks.retry_s)
        )

    async def _refresh_controls(self, worker: Worker, poll_s: float, *, notified: bool) -> None:
        # While notifications work, pause and cancel commands are read on every second poll, so attempts can use the
        # cached copy.
        worker.controls_age_s = 3 * poll_s if notified else poll_s
        await self.storage.refresh_controls((1.5 if notified else 0.9) * poll_s)
        if any(served.job.has_incident for served in self._served):
            self.storage.log_new_incident()

    def _update_jobs(self, registered: Sequence[ServedJob]) -> None:
        for served in list(self._served):
            served.follow(self.storage.control(served.job.name), served.job.has_incident)
            if served in registered or served.stopping:
                served.reconsider()
        if registered:
            self._cleaner.sweeper.request()

    def _joined(self, worker: Worker) -> None:
        self._ring.enter(worker.lease.name)
        self._poller.request()
        if not self.backend.carries_messages:
            self._watcher.request()

    async def _poll(self) -> float:
        now = self.storage.monotonic()
        poll_s = self._poll_s(notified=self.backend.is_woken_remotely())
        if self.worker is not None:
            self._fetcher.woken("")
            if now >= self._rescue_at:
                self._rescue_at = now + 0.9 * max(RESCUE_MIN_S, poll_s)
                self._rescuer.poll()
                self._mover.request()
        return poll_s * (1 - self.storage.random() / 10)

    async def _move_outbox(self) -> float:
        await OutboxMover(self.storage).drain()
        pause_s = OUTBOX_PAUSE_FRACTION * (self.storage.monotonic() - self._outbox_woken_at)
        return max(OUTBOX_PAUSE_MIN_S, pause_s) if pause_s < POLL_S else math.inf
