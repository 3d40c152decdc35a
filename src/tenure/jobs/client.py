"""Implements ``job.submit`` and ``job.run``, which work in processes that have not started the job."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from datetime import datetime
from typing import Final
from weakref import WeakSet

from tenure.core.arguments import Seconds
from tenure.core.errors import CoordinationError, UsageError
from tenure.electors.context import AnyLease
from tenure.jobs import capacity, states, status, sweep
from tenure.jobs.attempt.claim import Claim, owner_of
from tenure.jobs.closing import ActiveJob
from tenure.jobs.codec import NewerFormat, encode
from tenure.jobs.definition import YEARS_MS, Definition, seconds
from tenure.jobs.executor import LEASE_WAIT_S, attempt, check_claimable, holding
from tenure.jobs.records import Owner, Registration, StoredRun
from tenure.jobs.status import RunState
from tenure.jobs.storage import ID_MAX_CHARACTERS, JobStorage, run_lease_name, slot
from tenure.jobs.transactions import outbox
from tenure.jobs.values import RunId, id_text, pack
from tenure.observe.jobs import submitter_traceparent

ARGUMENTS_MAX_BYTES: Final = 16_384
# ``job.run`` receives no notifications, so it checks for a pause at this interval.
CONTROLS_MAX_AGE_S: Final = 0.5
DRAIN_POLL_S: Final = 0.1
HISTORY_S: Final = 2.0


class DirectWorker:
    """A ``Worker`` that executes runs without a dispatcher, as ``job.run`` does. Its claim ends with its lease."""

    controls_age_s = CONTROLS_MAX_AGE_S
    resource_wait_s = LEASE_WAIT_S
    in_callers_thread = True

    def __init__(self, lease: AnyLease) -> None:
        self.lease = lease

    def is_alive(self, owner: Owner) -> bool | None:
        return None

    def began(self, claim: Claim) -> None:
        pass

    def ended(self, claim: Claim) -> None:
        pass


def new_run(
    storage: JobStorage, name: str, id: RunId, args: Sequence[object], at: datetime | None, delay: Seconds | None
) -> StoredRun:
    """Build a submitted run that any job version may execute. Raises UsageError for invalid arguments."""
    text = id_text(id)
    if len(text) > ID_MAX_CHARACTERS:
        raise UsageError(
            f"the run id has {len(text)} characters, and the limit is {ID_MAX_CHARACTERS}",
            "use a shorter id, such as a hash of this one",
        )
    run = StoredRun(text, storage.new_id(), round(storage.earliest(), 6), 1, loop=None, job=name)
    run.args = pack(args, "the list of arguments", ARGUMENTS_MAX_BYTES)
    run.traceparent = submitter_traceparent()
    if at is not None and delay is not None:
        raise UsageError("at and delay were both passed", "pass only one of them")
    if at is not None and (not isinstance(at, datetime) or at.utcoffset() is None):
        raise UsageError(f"at must be a datetime with a time zone, got {at!r}", "for a duration, pass delay=")
    now = storage.now()
    due = now + seconds(0 if delay is None else delay, "delay") if at is None else at.timestamp()
    if due > now + YEARS_MS / 1000:
        raise UsageError(f"at={at} is more than ten years ahead", "pass an earlier time")
    # This process may not know the server's clock yet, so leave it to a worker to decide whether ``at`` has passed.
    if due > now or at is not None:
        states.delay(run, due)
    return run


def not_submittable(name: str) -> UsageError:
    return UsageError(
        f"{name!r} is a schedule, so runs cannot be submitted to it", "use coordinator.jobs.run_now to run it now"
    )


async def add_run(storage: JobStorage, run: StoredRun) -> bool:
    """Store a new run. Returns False if its id is already in use, and raises Unavailable if the backend is full."""
    try:
        await capacity.check_room(storage, 2 * len(encode(run)))
    except CoordinationError:
        if await status.read_run(storage, run.job, run.id) is None:
            raise
        return False
    return await storage.create(run, notify=run.owner is None)


class Client:
    """Submits and directly executes runs of one job. Safe to use from any thread or task."""

    def __init__(self, job: Definition) -> None:
        self._job, self._storage = job, job.storage
        # The backends on which the job has been registered. A coordinator gets a new backend when it is reopened or
        # used in a ``JobDriver``.
        self._registered_on: WeakSet[object] = WeakSet()
        # Some applications submit the same ids repeatedly. After a duplicate, it is cheaper to read before writing.
        self._expects_duplicates = False
        self._history_at = self._sweep_at = -math.inf
        self._attempts = 0

    async def _new_run(
        self, id: RunId, args: Sequence[object], at: datetime | None = None, delay: Seconds | None = None
    ) -> StoredRun:
        job, storage = self._job, self._storage
        if job.single_attempt:
            raise not_submittable(job.name)
        run = new_run(storage, job.name, id, args, at, delay)
        run.version, run.loop = job.version, job.each is not None
        if storage.backend not in self._registered_on:
            with contextlib.suppress(NewerFormat):
                # Omit the schedule, because it only takes effect once a worker starts the job.
                if await storage.read(Registration, job.name) is None:
                    await storage.write(
                        job.name,
                        Registration(job.name, "job", version=job.version, resources=job.registration.resources),
                    )
            self._registered_on.add(storage.backend)
        return run

    async def submit(
        self,
        id: RunId,
        args: Sequence[object],
        at: datetime | None = None,
        delay: Seconds | None = None,
        connection: object = None,
    ) -> bool:
        storage, run = self._storage, await self._new_run(id, args, at, delay)
        if connection is not None:
            return await outbox.submit_with(storage, run, connection, add_run)
        followed = await outbox.submit_in_django(storage, run, add_run) if self._job.follows_django else None
        return await self._create(run) if followed is None else followed

    async def _create(self, run: StoredRun) -> bool:
        if self._expects_duplicates and await status.read_run(self._storage, run.job, run.id) is not None:
            return False
        created = await add_run(self._storage, run)
        self._expects_duplicates = not created
        return created

    async def run(self, id: RunId, args: Sequence[object]) -> RunState:
        """Submit a run and make one attempt, unless it is not due or another worker holds it."""
        backend, stopping = self._storage.backend, self._job.stopping
        active = ActiveJob(self._job)
        try:
            while True:
                while self._job.waits_for_drain(direct=True) and not stopping.is_set():
                    await self._storage.sleep(DRAIN_POLL_S)
                notified = backend.drain_period()
                state = await self._run(id, args)
                # If a drain has interrupted the attempt, continue afterwards, because the job may have no worker.
                if state.state != "ready" or backend.drain_period() == notified or stopping.is_set():
                    return state
        finally:
            active.forget()

    async def _run(self, id: RunId, args: Sequence[object]) -> RunState:
        job, storage, new = self._job, self._storage, await self._new_run(id, args)
        id = new.id
        await storage.refresh_controls()
        async with (
            holding(job, [run_lease_name(job.name, id)], 0.0) as own,
            holding(job, job.resources if own else (), 0.0) as resources,
        ):
            worker = DirectWorker(own[0]) if own and resources is not None else None
            if worker and not storage.control(job.name).blocks_run(job.version):
                # Create the run with this process as its owner, so that no worker claims it first.
                new.owner = owner_of(worker.lease)
            if not await self._create(new):
                await storage.wake_if_resolved(job.name, id)
            if (
                worker
                and (run := await storage.load(job.name, slot(id)))
                and not await check_claimable(job, worker, run)
            ):
                await attempt(job, worker, run, resources or ())
        with contextlib.suppress(CoordinationError):
            await self._maintain()
        return await status.read_run(storage, job.name, id) or status.run_state(new)

    async def _maintain(self) -> None:
        """Periodically update the history and delete old records, since a job used only from scripts has no worker."""
        job, storage, now = self._job, self._storage, self._storage.monotonic()
        self._attempts += 1
        if now >= self._history_at:
            self._history_at = now + HISTORY_S
            await storage.record_history(job.name)
        if (early := sweep.needs_early_sweep(storage, self._attempts)) or now >= self._sweep_at:
            self._sweep_at, self._attempts = now + sweep.interval(job), 0
            await sweep.sweep_if_due(job, storage, early=early)
