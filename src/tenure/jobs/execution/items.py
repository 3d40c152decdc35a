"""Executes the items of a job with ``each``, as runs of their own, under the job's leases.

First attempts come from a ``Loop``, and retries from the job's queues. Both take the same path, within
``item_concurrency`` and ``item_rate``. When no loop is in progress, a worker takes a turn with only the retries.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from tenure.core.api.lease import release_all_soon
from tenure.core.index import Want
from tenure.electors.context import AnyLease
from tenure.jobs.attempt.claim import LEASE_WAIT_S, Claim, ClaimLost, EndAttempt, Worker
from tenure.jobs.attempt.loop import PAUSE_MAX_S, Loop, count_miss
from tenure.jobs.attempt.rescue import rescue_all
from tenure.jobs.attempt.runners import UNWIND_S, Runner
from tenure.jobs.attempt.supervisor import CallSupervisor, wait_for
from tenure.jobs.definition import Definition
from tenure.jobs.execution.executor import Disposition, Outcome, check_claimable, claim_run, execute, may_claim
from tenure.jobs.model import states
from tenure.jobs.model.records import RetryPause, StoredRun, describe
from tenure.jobs.model.times import ms_of
from tenure.jobs.storage import keys, queues, readable_runs
from tenure.runtime.errors import CoordinationError

# Once there are no new items, retries start for at most this long, so that other runs get the job's leases too.
TURN_S: Final = 15.0
# The queues are read at least this often, because an operator may have retried an item.
RETRY_POLL_S: Final = 1.0
# While items wait for the rate limit, a pause or shutdown is noticed within this time.
WAIT_SLICE_S: Final = 0.2
# A loop that has fallen behind ``item_rate`` may start items faster to make up for at most this many seconds.
RATE_SLACK_S: Final = 0.02
CLOSE_POLL_S: Final = 0.002
# An item pauses its loop with at most this many requests to retry later, because the limit may apply to it alone.
RETRY_AFTER_PAUSES: Final = 3


class _Pace:
    """Controls when the next item may start and how many items may run concurrently.

    As in TCP congestion control, concurrency is halved after a rejected call and grows by one with each round of
    successful items.
    """

    def __init__(self, rate: float | None, width: int, now: float) -> None:
        self._interval_s = 0.0 if rate is None else 1 / rate
        self._max_width = width
        self.next_at = now
        self.width = float(width)

    def allowed(self, busy: int, now: float) -> int:
        """Return how many items may start now."""
        if (behind_s := min(now - self.next_at, RATE_SLACK_S)) < 0:
            return 0
        free = int(self.width) - busy
        return min(free, 1 + int(behind_s / self._interval_s)) if self._interval_s else free

    def began(self, now: float) -> None:
        self.next_at = max(self.next_at, now - RATE_SLACK_S) + self._interval_s

    def succeeded(self) -> None:
        self.width = min(self._max_width, self.width + 1 / self.width)

    def refused(self, until: float) -> None:
        self.next_at = max(self.next_at, until)
        self.width = max(1.0, self.width / 2)


class _Retries:
    """Takes the job's items that are due for another attempt.

    Only the holder of the job's leases does that. If the job has none, a lease just for this purpose stands in.

    Args:
        gives_way: take nothing while a loop is in progress or due, because the loop retries items at its own pace.

    Attributes:
        next_at: when to read the queues again, as a Unix time.
        lease_wait_s: how long the next attempt to acquire the lease for retries may wait.
        streak: the stored ``RetryPause`` once this worker may retry items, and the changes since.
    """

    def __init__(self, job: Definition, worker: Worker, *, allowed: bool, gives_way: bool) -> None:
        self._job = job
        self._worker = worker
        self._storage = job.io
        self._allowed = allowed
        self._lease: AnyLease | None = None
        self._stored: RetryPause | None = None
        self._look_for_loop_at = 0.0 if gives_way else math.inf
        self.streak = RetryPause()
        self.next_at = self.lease_wait_s = 0.0
        self.next_due_at = math.inf

    async def take(self, limit: int) -> list[StoredRun]:
        job = self._job
        storage = self._storage
        self.next_at = storage.now() + RETRY_POLL_S
        if not (due := job.due_queues("item")) or not await self._may_take():
            return []
        (taken,) = await storage.take([Want("", due, job.version, limit)])
        self.next_due_at = storage.now() + taken.next_in_s
        self.next_at = min(self.next_at, self.next_due_at)
        return [run for run in readable_runs(taken.records) if await check_claimable(job, self._worker, run) is None]

    async def _may_take(self) -> bool:
        job = self._job
        storage = self._storage
        if not self._allowed and (self._lease is None or self._lease.confidence == "lost"):
            wait_s, self.lease_wait_s = self.lease_wait_s, 0.0
            self._lease = await storage.acquire(keys.retries_lease_name(job.name), job.lease_time, wait_s)
            if self._lease is None:
                return False
        await self.load()
        self.next_due_at = self.streak.until
        return storage.now() >= self.streak.until and not await self._is_loop_due()

    async def _is_loop_due(self) -> bool:
        if (now := self._storage.now()) < self._look_for_loop_at:
            return False
        # A loop moves through these queues in this order.
        for state in ("waiting", "ready", "running"):
            queue = queues.of_state(state, self._job.name, "run")
            for first in await self._storage.index_page(queue, (queue, 0, ""), 1):
                # A ready loop may itself be waiting for the space that the retries will free.
                is_held = state == "ready" and self._job.starts_only_retries
                is_due = first.time <= queues.micros(now) if state == "waiting" else not is_held
                if is_due and any(may_claim(self._job, run) for run in readable_runs([(first.key, first.record)])):
                    self.next_due_at = now + RETRY_POLL_S
                    return True
        self._look_for_loop_at = now + RETRY_POLL_S
        return False

    async def load(self) -> None:
        if self._stored is None:
            self._stored = await self._storage.read(RetryPause, self._job.name) or RetryPause()
            self.streak = replace(self._stored, until=max(self._stored.until, self.streak.until))

    def pause(self, until: float) -> None:
        """Retry no items before this time. Other workers follow once ``save`` has been called."""
        self.streak.until = max(self.streak.until, until)

    async def save(self) -> None:
        job = self._job
        storage = self._storage
        own = self.streak
        while own != (self._stored or RetryPause()):
            found = await storage.read(RetryPause, job.name) or RetryPause()
            counts = found if self._stored is None else own
            if await storage.write(
                job.name, replace(counts, until=max(found.until, own.until), revision=found.revision)
            ):
                return

    def close(self) -> None:
        if self._lease is not None:
            release_all_soon([self._lease])


class Items:
    """Starts items until none is left or something stops it, and waits for them. Runs on the I/O thread.

    Args:
        loop: the source of new items. Without one, the caller must hold the lease that allows retries.
    """

    def __init__(
        self, job: Definition, worker: Worker, runner: Runner, resources: Sequence[AnyLease], loop: Loop | None
    ) -> None:
        self._job = job
        self._storage = job.io
        self._worker = worker
        self._resources = resources
        self._loop = loop
        self._runner = runner
        self._clock = asyncio.get_running_loop().time
        self._changed = asyncio.Event() if loop is None else loop.claim.changed
        gives_way = loop is None and not resources and not worker.direct
        self._retries = _Retries(job, worker, allowed=loop is None or bool(resources), gives_way=gives_way)
        if loop is not None and loop.claim.run.failures and not worker.direct:
            # The items that were interrupted go first, and the worker that they have woken is about to give way.
            # But another loop may hold the lease, and further deaths during the wait could fail this one.
            self._retries.lease_wait_s = 0.0 if states.may_kill_worker(loop.claim.run) else LEASE_WAIT_S
        width = job.item_concurrency if runner.can_abandon else 1
        self._pace = _Pace(job.item_rate, width, self._clock())
        # The attempts that have not ended, and those of them whose function has not succeeded yet.
        self._tasks: dict[Claim, asyncio.Task[Outcome]] = {}
        self._busy: set[Claim] = set()
        self._prefers_retry = True
        self._turn_ends_at = self._end_of_turn()
        self._attempted = self._stopped = False
        self._ending: BaseException | None = None

    def _end_of_turn(self) -> float:
        now = self._storage.now()
        plan = self._job.plan
        return min(now + TURN_S, math.inf if plan is None else plan.after(ms_of(now)) / 1000)

    async def run(self) -> Disposition:
        """Raises whatever ended the loop's attempt early, once the items in progress have ended."""
        if self._loop is None:
            await self._retries.load()
        if (self._retries.streak if self._loop is None else self._loop.progress).misses:
            self._pace.width = 1.0
        try:
            await self._start_and_wait()
            with self._stopping_on_error():
                await self._wrap_up()
        except BaseException as error:
            await self._abort(error)
            raise
        finally:
            self._retries.close()
        if self._ending is not None:
            raise self._ending
        if self._attempted:
            return Disposition("attempted")
        return Disposition("idle", again_in_s=self._retries.next_due_at - self._storage.now())

    async def _start_and_wait(self) -> None:
        while not self._stopped or self._tasks:
            wait_s = RETRY_POLL_S
            if not self._stopped:
                with self._stopping_on_error():
                    wait_s = await self._start_items()
            if wait_s > 0 and (self._tasks or not self._stopped):
                await self._wait(wait_s)

    @contextlib.contextmanager
    def _stopping_on_error(self) -> Iterator[None]:
        try:
            yield
        except (EndAttempt, ClaimLost, CoordinationError) as error:
            self._stop(error)

    def _stop(self, reason: BaseException | None) -> None:
        """Start no more items. Those in progress still finish."""
        self._stopped = True
        if reason is not None and (self._ending is None or _precedence(reason) > _precedence(self._ending)):
            self._ending = reason

    async def _wait(self, seconds: float) -> None:
        if (loop := self._loop) is None:
            await wait_for(self._changed, seconds)
        else:
            if isinstance(self._ending, ClaimLost) and loop.claim.cancellation is None:
                with contextlib.suppress(CoordinationError):
                    await loop.claim.is_current(self._storage)
            if (cancellation := loop.claim.cancellation) is not None:
                self._stop(EndAttempt(cancellation))
                for claim in self._busy:
                    if loop.owns(claim.run) and claim.cancellation is None:
                        claim.cancel(states.released())
            await loop.supervisor.wait(seconds)
        if self._ending is not None and _is_crash(self._ending):
            raise self._ending

    async def _abort(self, error: BaseException) -> None:
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        # A coroutine that is being closed must not await.
        if tasks and not isinstance(error, GeneratorExit) and not self._storage.backend.loop.stopped:
            await asyncio.wait(tasks)

    async def _wrap_up(self) -> None:
        # The next turn may be another worker's, so tell it about a pause or a slow rate.
        if (wait_s := self._pace.next_at - self._clock() - WAIT_SLICE_S) > 0:
            self._retries.pause(self._storage.now() + wait_s)
        await self._retries.save()
        if self._loop is not None and not isinstance(self._ending, ClaimLost):
            await self._loop.finish()

    # Methods that start items.

    async def _start_items(self) -> float:
        """Start some items if that is allowed now, and return the seconds to wait before trying again."""
        loop = self._loop
        now = self._storage.now()
        has_new = loop is not None and not loop.exhausted
        has_retries = self._retries.next_at <= now and (has_new or now < self._turn_ends_at or not self._attempted)
        if not has_new and not has_retries:
            if not self._tasks or now >= self._turn_ends_at:
                self._stop(None)
            return max(self._retries.next_at - now, WAIT_SLICE_S)
        await self._stop_if_requested()
        if self._stopped or (count := self._pace.allowed(len(self._busy), self._clock())) <= 0:
            wait_s = self._pace.next_at - self._clock()
            return WAIT_SLICE_S if len(self._busy) >= int(self._pace.width) else min(wait_s, WAIT_SLICE_S)
        if not await self._storage.knows_losses():
            return WAIT_SLICE_S
        await self._start_batch(count, loop if has_new else None, has_retries=has_retries)
        return 0.0

    async def _start_batch(self, count: int, loop: Loop | None, *, has_retries: bool) -> None:
        """Start up to ``count`` retries, or new items of ``loop``."""
        if loop is not None and not (has_retries and self._prefers_retry):
            runs = await loop.next_items(count)
            first = True
        else:
            runs = await self._retries.take(count)
            first = False
        # Alternate, so that neither kind can starve the other.
        self._prefers_retry = first
        await self._claim_all(runs, first=first)

    async def _stop_if_requested(self) -> None:
        job = self._job
        loop = self._loop
        if loop is None:
            await self._storage.refresh_controls(self._worker.controls_age_s)
            leases = (self._worker.lease, *self._resources)
            if not self._worker.accepts_work(job) or any(lease.confidence == "lost" for lease in leases):
                self._stop(None)
            return
        if await loop.claim.is_paused(self._storage) or not self._worker.accepts_work(job):
            if not loop.exhausted:
                raise EndAttempt(states.handed_back(loop.claim.run))
            self._stop(None)
        loop.claim.check()

    async def _claim_all(self, runs: Sequence[StoredRun], *, first: bool) -> None:
        loop = self._loop
        if loop is not None and runs:
            await loop.before_items()

        async def start(run: StoredRun) -> None:
            claim = await claim_run(self._job, self._worker, run, self._resources)
            if isinstance(claim, Claim):
                self._launch(claim, first=first)
            if loop is not None and first:
                (loop.created if isinstance(claim, Claim) else loop.conflicted)(run)

        await self._storage.for_each(runs, start, len(runs))

    def _launch(self, claim: Claim, *, first: bool) -> None:
        self._attempted = True
        self._pace.began(self._clock())
        self._busy.add(claim)
        work = execute(claim, self._runner, functools.partial(self._succeeded, claim, first))
        task = self._tasks[claim] = asyncio.get_running_loop().create_task(work, name="tenure item")
        task.add_done_callback(functools.partial(self._ended, claim, first))

    # Methods that handle the outcome of each item.

    def _succeeded(self, claim: Claim, first: bool) -> None:
        self._busy.discard(claim)
        self._pace.succeeded()
        self._retries.streak.misses = self._retries.streak.pauses = 0
        if first and self._loop is not None:
            self._loop.succeeded()
        self._changed.set()

    def _ended(self, claim: Claim, first: bool, task: asyncio.Task[Outcome]) -> None:
        claim.close()
        del self._tasks[claim]
        self._busy.discard(claim)
        self._changed.set()
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            self._stop(error)
            return
        if self._loop is not None:
            self._loop.progress.deaths = 0
        if isinstance(outcome := task.result(), EndAttempt) and outcome.transition.event == "gave_up":
            self._succeeded(claim, first)
            if first and self._loop is not None:
                self._loop.progress.cancelled += 1
        if isinstance(ended := task.result(), EndAttempt) and not claim.run.finished:
            if (due := states.ready_at(claim.run)) is not None:
                self._retries.next_at = min(self._retries.next_at, due)
            if ended.transition.event not in ("handed_back", "held"):
                self._slow_down(claim.run, ended, first)
            elif claim.run.work.held and first and self._loop is not None and not self._loop.exhausted:
                # The remaining items would only be held too.
                self._stop(EndAttempt(states.held(self._loop.claim.run)))

    def _slow_down(self, run: StoredRun, ended: EndAttempt, first: bool) -> None:
        loop = self._loop
        now = self._storage.now()
        if ended.got_no_slot:
            if self._job.item_concurrency == 1:
                # Nothing has failed, so keep the items in order.
                self._pause(run.wake_at or now, states.NO_SLOT)
            return
        self._count_miss(run, ended, loop if first else None)
        if ended.retry_after is not None:
            self._pause(now + ended.retry_after, run.error if run.work.attempts <= RETRY_AFTER_PAUSES else None)
        elif ended.refused:
            # Only the first of several consecutive failures causes a delay. The loop's pauses handle the rest.
            is_first_miss = first and loop is not None and loop.progress.misses == 1
            self._pace.refused(self._clock() + (self._job.slow_down_s if is_first_miss else 0.0))

    def _count_miss(self, run: StoredRun, ended: EndAttempt, loop: Loop | None) -> None:
        """Pause after a series of failures. Failed retries have their own series, which does not hold up the loop."""
        now = self._storage.now()
        streak = self._retries.streak
        if loop is not None:
            if (pause_s := loop.missed(run)) is not None:
                self._pause(now + pause_s, f"{loop.progress.misses} consecutive items failed")
        elif ended.transition.failure and (pause_s := count_miss(self._job, streak, run, paused=streak.until > now)):
            self._pause(now + pause_s, None)

    def _pause(self, until: float, reason: str | None) -> None:
        """Pause the retries, and with a ``reason`` also the loop."""
        # Each item also waits for its own ``retry_after``, and the other items may have nothing to do with it.
        self._retries.pause(min(until, self._storage.now() + PAUSE_MAX_S))
        if (loop := self._loop) is None or loop.exhausted:
            self._stop(None)
        elif reason is not None:
            loop.progress.slowed = True
            self._stop(EndAttempt(states.postponed(loop.claim.run, reason, until)))


def _is_crash(error: BaseException) -> bool:
    return not isinstance(error, (EndAttempt, ClaimLost, CoordinationError))


def _precedence(ending: BaseException) -> tuple[bool, bool, bool, float]:
    """Sort key for choosing between several reasons to stop. The highest wins, and the first wins a tie."""
    if not isinstance(ending, EndAttempt):
        return _is_crash(ending), isinstance(ending, ClaimLost), False, 0.0
    transition = ending.transition
    return False, False, transition.event == "cancelled", transition.wake_at or 0.0


async def run_items(
    job: Definition, worker: Worker, runner: Runner, resources: Sequence[AnyLease], loop: Loop | None = None
) -> Disposition:
    """Execute items on threads of their own, which keep their database connections from one item to the next."""
    own = runner.for_items(job.around_loop)
    try:
        if worker.direct or (loop is not None and loop.claim.run.failures):
            # The previous worker may have died, and its items should continue first.
            await rescue_all(job.io, worker, queues.of_state("running", job.name, "item"))
        if loop is not None:
            await loop.note_outcomes()
            await loop.check_once_per()
            loop.supervisor.runner = own
        outcome = await Items(job, worker, own, resources, loop).run()
    finally:
        is_closed = own.close() if own is not runner else None
        if loop is not None:
            loop.supervisor.runner = runner
    for _ in range(round(UNWIND_S / CLOSE_POLL_S)):
        if is_closed is None or is_closed():
            break
        await asyncio.sleep(CLOSE_POLL_S)
    return outcome


async def run_loop(supervisor: CallSupervisor) -> EndAttempt | None:
    """The body of a loop's attempt. Returns None once every item has had its first attempt. May raise ClaimLost."""
    claim = supervisor.claim
    storage = supervisor.claim.storage
    try:
        await run_items(claim.job, claim.worker, supervisor.runner, claim.resources, loop := Loop(supervisor))
        await loop.note_full_scan()
    except EndAttempt as ended:
        return ended
    except CoordinationError as error:
        failed = states.attempt_failed(claim.run, describe(error), storage.now(), claim.job.retry, storage.random())
        return EndAttempt(failed, error)
    return None
