"""Executes one attempt of a loop (a job with ``each``): starts its items and advances its cursor as they finish.

The run's record lists the items in progress, and they are saved in the same write as the cursor. In every saved state,
each item up to the highest one recorded is therefore done, queued for retry as a separate run, or listed as in
progress. An item's steps never execute before the item has been saved.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from tenure.core.errors import CoordinationError
from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tenure.jobs import capacity, states
from tenure.jobs.attempt.calls import job_function, next_page
from tenure.jobs.attempt.claim import ClaimLost, EndAttempt
from tenure.jobs.attempt.invocation import RESERVED_BYTES, Invocation
from tenure.jobs.attempt.supervisor import AttemptSupervisor
from tenure.jobs.codec import size_of
from tenure.jobs.records import StoredRun, Work, describe
from tenure.jobs.storage import ID_MAX_CHARACTERS, slot
from tenure.jobs.values import Item, as_item, item_text

# A loop pauses after this many consecutive items have failed, because the external service is probably down. The
# thresholds get further apart, because the cause may just be a series of bad items followed by good ones.
PAUSE_AFTER_MISSES: Final = (10, 20, 40, 80, 160)
PAUSE_EVERY_MISSES: Final = 100
PAUSE_MAX_S: Final = 60.0
# How often a loop checks whether to release the job's resource leases. Its failed items are retried as separate runs,
# which need the same leases.
YIELD_AFTER_S: Final = 15.0
# The number of items by which the saved progress can lag behind the worker's actual progress.
UNRECORDED_ITEMS: Final = 2
# After this many rate-limited attempts, an item is retried as a separate run, so that it cannot block the others.
THROTTLED_ATTEMPTS: Final = 3
# A loop that is waiting for its rate limit checks for a pause or shutdown at this interval.
WAIT_SLICE_S: Final = 0.2
# A loop that has fallen behind ``item_rate`` may start items faster to make up for at most this many seconds.
RATE_SLACK_S: Final = 0.02


class _Pace:
    """Controls when the next item may start and how many items may run concurrently.

    As in TCP congestion control, concurrency is halved after a rejected call and grows by one with each round of
    successful items.
    """

    def __init__(self, rate: float | None, width: int, now: float, *, slow_start: bool) -> None:
        self._interval_s, self._max_width = 0.0 if rate is None else 1 / rate, width
        self.next_at = now
        self.width = 1.0 if slow_start else float(width)

    def began(self, now: float) -> None:
        self.next_at = max(self.next_at, now - RATE_SLACK_S) + self._interval_s

    def succeeded(self) -> None:
        self.width = min(self._max_width, self.width + 1 / self.width)

    def refused(self, until: float) -> None:
        self.next_at, self.width = max(self.next_at, until), max(1.0, self.width / 2)


class _RecordSpace:
    """Tracks how many bytes concurrent items use in the run's record. Callers must hold ``Claim.guard``."""

    def __init__(self, used: int) -> None:
        self._limit = RECORD_VALUE_MAX_BYTES - RESERVED_BYTES - used
        self._sizes: dict[Item | None, int] = {}
        self._largest = 0

    def fits(self, work: Work) -> bool:
        """Reserve space for the item's current state. Return False if the record has no space for it."""
        size, before = size_of(work), self._sizes.get(work.item, 0)
        self._largest = max(self._largest, size)
        others = sum(self._sizes.values()) - before
        if size > before > 0 < others and others + size > self._limit:
            return False
        self._sizes[work.item] = size
        return True

    def is_full(self) -> bool:
        return (len(self._sizes) + 1) * self._largest > self._limit

    def free(self, item: Item | None) -> None:
        self._sizes.pop(item, None)


class Loop:
    """One attempt of a loop.

    An item is normally saved by the first write of one of its steps, which avoids an extra write per item. If the
    worker dies before that write, the crash is attributed to the previous item. After a takeover, the first few items
    are therefore saved before they start, which identifies an item that crashes its worker.

    Args:
        lost: the error of an interrupted previous attempt that must be recorded as failed. It is attributed to the
            first item in progress, if there is one.
        took_over: the previous attempt's worker died or lost its lease.
    """

    def __init__(self, supervisor: AttemptSupervisor, lost: str | None, took_over: bool) -> None:
        self._supervisor, self._claim, self._clock = supervisor, supervisor.claim, supervisor.pool.clock
        self._run, self._job, self._storage = run, job, _ = self._claim.run, self._claim.job, self._claim.storage
        self._lost, self._last_error = lost, run.error or states.WORKER_LOST
        self._leftovers = deque(work for work in run.work if work.item is not None)
        self._first = bool(self._leftovers)
        self._exclusive_item: Invocation | None = None
        self._fetching: Invocation | None = None
        self._page: deque[Any] = deque()
        self._no_more_pages = False
        self._items_to_save_first = UNRECORDED_ITEMS * supervisor.width if took_over else 0
        self._recorded = True
        slow_start = not took_over and bool(run.misses or self._leftovers)
        self._pace = _Pace(job.item_rate, supervisor.width, self._clock(), slow_start=slow_start)
        self._space = _RecordSpace(size_of(replace(run, work=[Work()], split=None, failures=[], traceback=None)))
        self._check_yield_at = self._yielding_since = math.inf
        self._ending: EndAttempt | ClaimLost | None = None

    async def run(self) -> EndAttempt | None:
        """Process the items. Return None on completion, or else the reason for stopping. May raise ClaimLost."""
        supervisor = self._supervisor
        if self._lost is not None and not self._leftovers:
            return await supervisor.call(self._run.current, job_function(lost=self._lost))
        with self._ending_early():
            if self._run.split is not None:
                await self._create_split_run()
                self._pause_after_misses()
        while True:
            wait_s = math.inf
            if self._ending is None:
                with self._ending_early():
                    wait_s = await self._start_items()
            if not supervisor.running and wait_s == math.inf:
                break
            while (invocation := await supervisor.next_ended(wait_s)) is not None:
                with self._ending_early():
                    await self._collect(invocation)
                wait_s = 0.0
        if isinstance(self._ending, ClaimLost):
            raise self._ending
        return self._ending

    @contextlib.contextmanager
    def _ending_early(self) -> Iterator[None]:
        """Record an exception from the block, so that no new items start while those in progress finish."""
        try:
            yield
        except (EndAttempt, ClaimLost) as ending:
            self._ending = ending if self._ending is None else max(self._ending, ending, key=_precedence)
        except CoordinationError as error:
            storage, retry = self._storage, self._job.retry
            failed = states.attempt_failed(self._run, describe(error), storage.now(), retry, storage.random())
            self._ending = self._ending or EndAttempt(failed, error)

    # Methods that fetch the next items and start processing them.

    async def _start_items(self) -> float:
        """Start as many items as currently allowed, and return the seconds to wait before trying again."""
        while self._has_capacity() and (self._leftovers or self._page or not self._no_more_pages):
            if not self._first:
                await self._stop_if_requested()
            if not self._leftovers and not self._page:
                await self._fetch_page()
            elif (wait_s := self._pace.next_at - self._clock()) > 0:
                return min(wait_s, WAIT_SLICE_S)
            elif self._leftovers:
                self._resume(self._leftovers.popleft())
            elif await self._yield_resources():
                return WAIT_SLICE_S
            else:
                self._begin(self._checked(self._page.popleft()))
        return math.inf

    def _has_capacity(self) -> bool:
        if not (running := self._supervisor.running):
            return True
        if self._exclusive_item in running or self._fetching is not None or len(running) + 1 > self._pace.width:
            return False
        with self._claim.guard:
            return not self._space.is_full()

    async def _stop_if_requested(self) -> None:
        run, job = self._run, self._job
        if not job.accepts_work(direct=self._claim.worker.in_callers_thread) or await self._claim.is_paused():
            raise EndAttempt(states.handed_back(run))
        self._claim.check()

    async def _yield_resources(self) -> bool:
        """End the attempt if a failed item is due for a retry, because that retry needs the job's resource leases.

        Returns True while items in progress still have to finish first. The check runs just before an item starts and
        never triggers for the first item, so every attempt makes progress and respects ``item_rate``.
        """
        run, running, now = self._run, self._supervisor.running, self._storage.monotonic()
        if not self._job.resources:
            return False
        if now >= self._check_yield_at:
            self._check_yield_at = math.inf
            with contextlib.suppress(CoordinationError):
                due = await self._storage.has_due_item(run.job, self._job.version)
                self._yielding_since = min(self._yielding_since, now) if due else math.inf
        self._check_yield_at = min(self._check_yield_at, now + YIELD_AFTER_S)
        if self._yielding_since == math.inf:
            return False
        if not running:
            raise EndAttempt(states.handed_back(run, behind=self._storage.now()))
        # No new items start during this wait, so a hung item could stall the loop. To prevent that, stop waiting when
        # an item has been running for longer than a limit. The limit grows slowly, to allow for items that are just
        # slow.
        max_age_s = max(YIELD_AFTER_S, (now - self._yielding_since) / 2)
        return all(each.age() < max_age_s for each in running)

    async def _fetch_page(self) -> None:
        run = self._run
        if self._items_to_save_first:
            await self._claim.save()
        work = run.current if run.current.item is None else Work(attempts=1)
        self._fetching = self._supervisor.prepare(replace(work), next_page(states.position(run), self._page), "each")
        self._supervisor.start(self._fetching)

    def _resume(self, work: Work) -> None:
        """Resume an item that was in progress in the previous attempt.

        Such items run one at a time, so that an item that crashes the worker uses up only its own attempts.
        """
        first, self._first = self._first, False
        lost = self._lost
        if not first:
            lost = self._last_error if work.attempts >= self._job.retry.max_attempts else None
            with self._claim.guard:
                work = work if lost else states.item_resumes(self._run, work)
        self._exclusive_item = self._start(work, lost=lost, save_first=not first)

    def _begin(self, item: Item) -> None:
        concurrent = self._supervisor.width > 1
        with self._claim.guard:
            work = states.item_begins(self._run, item, round(self._storage.now(), 3) if concurrent else None)
        save_first, self._items_to_save_first = (
            bool(self._items_to_save_first) or not self._recorded,
            max(0, self._items_to_save_first - 1),
        )
        self._start(work, lost=None, save_first=save_first)

    def _start(self, work: Work, *, lost: str | None, save_first: bool) -> Invocation:
        invocation = self._supervisor.prepare(work, job_function(lost=lost, save_first=save_first))
        if self._supervisor.width > 1 or len(self._run.work) > 1:
            invocation.fits = self._space.fits
            with self._claim.guard:
                for each in self._run.work if self._leftovers else [work]:
                    self._space.fits(each)
        self._pace.began(self._clock())
        self._supervisor.start(invocation)
        return invocation

    def _checked(self, value: Any) -> Item:
        after: Any = states.position(self._run)
        try:
            item: Any = as_item(value)
        except TypeError as error:
            raise self._rejection(
                f"each= returned a {error}: an item must be an int, str, UUID, Decimal, date or datetime, "
                "or a tuple of these"
            ) from None
        if len(item_text(item)) > ID_MAX_CHARACTERS:
            raise self._rejection(f"each= returned an item of more than {ID_MAX_CHARACTERS} characters: return an id")
        with contextlib.suppress(TypeError, ArithmeticError):
            if after is None or (type(item) is type(after) and item > after):
                checked: Item = item
                return checked
        raise self._rejection(
            f"each= returned {item!r} after {after!r}: return only items greater than `after`, in ascending order"
        )

    def _rejection(self, message: str) -> EndAttempt:
        return EndAttempt(states.rejected(self._run, message))

    # Methods that handle the outcome of each item.

    async def _collect(self, invocation: Invocation) -> None:
        ended, run, claim = invocation.outcome, self._run, self._claim
        if invocation is self._fetching:
            self._fetching, self._no_more_pages = None, not self._page
            if ended is not None:
                raise ended
            return
        if isinstance(ended, ClaimLost):
            raise ended
        assert ended is None or isinstance(ended, EndAttempt)
        work, self._recorded = invocation.published, invocation.writes > 0
        if ended is not None:
            await self._keep_in_loop(work, ended)
        with claim.guard:
            states.item_ends(run, work, ended.transition if ended else None, self._storage.now())
        if ended is None:
            self._pace.succeeded()
        else:
            await self._split_off(work, ended)
        with claim.guard:
            self._space.free(work.item)

    async def _keep_in_loop(self, work: Work, ended: EndAttempt) -> None:
        """Raise if an unfinished item should be retried in this run's next attempt instead of as a separate run."""
        if ended.transition.event == "cancelled":
            raise ended
        # If the claim was lost, the item probably failed for that reason, so the failure must not count against it.
        self._claim.check()
        if ended.got_no_slot and self._supervisor.width == 1:
            # Nothing has failed, so keep the items in order.
            raise ended
        if self._run.split is not None:
            # ``run.split`` still holds an earlier item whose retry run has not been created, and has room for only one.
            raise EndAttempt(states.handed_back(self._run))
        if ended.retry_after is not None and ended.transition.state == "waiting" and work.attempts < THROTTLED_ATTEMPTS:
            await self._supervisor.notify_failure(work, ended)
            raise self._throttled(ended)

    def _throttled(self, ended: EndAttempt) -> EndAttempt:
        """Return an outcome that delays the whole loop for the time requested by the external service."""
        until = self._storage.now() + (ended.retry_after or 0.0)
        throttled = EndAttempt(states.throttled(ended.transition, until), ended.cause)
        throttled.refused, throttled.retry_after, throttled.reported = ended.refused, ended.retry_after, True
        return throttled

    async def _split_off(self, work: Work, ended: EndAttempt) -> None:
        async def save() -> None:
            assert run.split is not None
            await self._claim.save()
            self._storage.report(run.split, work, ended.transition.event, ended.logged_cause)
            await self._create_split_run()

        run = self._run
        await self._supervisor.notify_failure(work, ended, save)
        if ended.retry_after is not None:
            raise self._throttled(ended)
        if ended.refused:
            # Only the first of several consecutive failures causes a delay. ``_pause_after_misses`` handles the rest.
            self._pace.refused(self._clock() + (self._job.slow_down_s if run.misses == 1 else 0.0))
        if ended.transition.event != "handed_back":
            self._pause_after_misses()
            if await capacity.usage(self._storage, capacity.FAILURE_BYTES) > capacity.BACKPRESSURE_THRESHOLD:
                # Return to the queue, so that the worker can apply backpressure.
                raise EndAttempt(states.postponed(run, "the Raft group's storage is nearly full", self._storage.now()))

    async def _create_split_run(self) -> None:
        """Create the separate run for the item in ``run.split``, and then remove the item from the loop.

        A failover may lose the new run but keep the loop's last write. To notice that, save the loop again and then
        read the new run. If a later failover loses the run, it also loses that save, so the loop's next write fails.
        """
        run = self._run
        assert run.split is not None
        await self._insert(replace(run.split, args=run.args, job=run.job))
        await self._claim.save()
        found = await self._storage.peek(run.job, slot(run.split.id))
        if found is None or found.instance != run.instance:
            # The next attempt creates the run again, after it has checked which steps may already have been executed.
            raise EndAttempt(states.postponed(run, "the store has lost the run of a failed item", self._storage.now()))
        run.split = None

    async def _insert(self, item: StoredRun) -> None:
        run, storage, claim = self._run, self._storage, self._claim
        item.suspect_since, item.checked_until = run.suspect_since, run.checked_until
        claim.check()
        while not await storage.create(item):
            found = await storage.peek(run.job, slot(item.id))
            if found is not None and found.instance == run.instance:
                break
            if found is not None and not found.finished:
                raise self._rejection(
                    f"cannot move a loop item into its own run, because an unfinished run has the id {found.id!r}: "
                    "retry when that run has finished"
                )
            # The existing record is left over from an earlier loop with the same id, so overwrite it.
            item.revision = found.revision if found else 0
        if item.current.open_step():
            # The outcome of the item's pending step may have been reported before this new run existed.
            await storage.wake_if_resolved(run.job, item.id)

    def _pause_after_misses(self) -> None:
        misses, storage = self._run.misses, self._storage
        beyond = misses - PAUSE_AFTER_MISSES[-1]
        if misses in PAUSE_AFTER_MISSES or (beyond > 0 and beyond % PAUSE_EVERY_MISSES == 0):
            pauses = sum(misses >= each for each in PAUSE_AFTER_MISSES) + max(0, beyond) // PAUSE_EVERY_MISSES
            until = storage.now() + min(PAUSE_MAX_S, self._job.retry.delay(pauses, storage.random()))
            raise EndAttempt(states.postponed(self._run, f"{misses} consecutive items failed", until))


def _precedence(ending: EndAttempt | ClaimLost) -> tuple[bool, bool, float]:
    """Sort key for choosing between several reasons to end an attempt. The highest wins, and the first wins a tie."""
    if isinstance(ending, ClaimLost):
        return True, False, 0.0
    transition = ending.transition
    return False, transition.event == "cancelled", 0.0 if ending.retry_after is None else transition.wake_at or 0.0
