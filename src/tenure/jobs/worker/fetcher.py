"""Asks the backend for the due runs of all of a worker's jobs, in one request."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from tenure.core.backend import OUTBOX_LIST
from tenure.core.index import RESERVATION_S, TAKE_MAX, Taken, Want
from tenure.core.values import Record
from tenure.jobs.definition import Definition
from tenure.jobs.storage import queues
from tenure.jobs.worker.periodic import PeriodicTasks
from tenure.runtime.backoff import doubled

# The minimum and maximum backoff after an error, or while another worker holds the job's leases.
PAUSE_MIN_S: Final = 0.1
PAUSE_MAX_S: Final = 2.0


def next_backoff(pause_s: float) -> float:
    return doubled(pause_s, min_s=PAUSE_MIN_S, max_s=PAUSE_MAX_S)


class Feed:
    """What a worker knows about one job's due runs, and when to ask again. This class does no I/O.

    Runs that need a lease are only taken by its holder, so for those the feed just learns whether one is due.

    Args:
        free: returns the number of free slots, or None if the worker must not start this job.
        ahead: returns how many more runs to reserve, so that a free slot need not wait for a request.
        answered: called after each answer from the backend. This is ``ServedJob.dispatch``, which starts the runs.

    Attributes:
        ask_at: when to ask, on the monotonic clock.
        listed: the worker may be on the waiting list, or has been woken, so others rely on it to take new runs.
        is_due: a run is due that needs a lease.
        blocked: the worker did not get the job's leases, and the feed will ask again shortly.
    """

    def __init__(
        self, job: Definition, free: Callable[[], int | None], ahead: Callable[[], int], answered: Callable[[], object]
    ) -> None:
        self.job = job
        self._free = free
        self._ahead = ahead
        self._answered = answered
        self.name = queues.waiting_list(job.name)
        self.needs_lease = bool(job.options.resources)
        self.ask_at = 0.0
        self.listed = self.is_due = self.blocked = False
        self._reserved: deque[tuple[str, Record]] = deque()
        self._reserved_until = 0.0
        self._resume_at = self._pause_s = 0.0
        self._by_timer = self._is_asking = False

    def is_empty(self, now: float) -> bool:
        """Return whether no run is due, as far as the backend has said."""
        return not self._reserved and not self._is_asking and now < self.ask_at

    def nudge(self) -> None:
        """Ask as soon as there is room, because the worker was woken or a poll is due."""
        self.ask_at = 0.0
        self._by_timer = False

    def reset(self) -> None:
        self.blocked = False
        self._resume_at = self._pause_s = 0.0
        self.nudge()

    def back_off(self, now: float, pause_s: float | None = None) -> None:
        self._pause_s = next_backoff(self._pause_s) if pause_s is None else 0.0
        self._resume_at = now + (self._pause_s if pause_s is None else pause_s)
        self.nudge()

    def begin_acquiring(self) -> None:
        """Ask nothing until ``reset`` or ``back_off`` is called."""
        self.is_due = False
        self._resume_at = math.inf

    def next_at(self, now: float) -> float:
        """Return when ``want`` may next have something to ask without another event."""
        expiry = self._reserved_until if self._reserved else math.inf
        ask_at = max(self.ask_at, self._resume_at)
        return min(expiry, ask_at if ask_at > now else math.inf)

    def want(self, now: float) -> Want | None:
        free = self._free()
        due = self.job.due_queues()
        if self._reserved and self._reserved_until <= now:
            # Let another worker have these runs.
            self._reserved.clear()
            self.listed = True
            self.ask_at = 0.0
        if now < max(self.ask_at, self._resume_at):
            return None
        if free is None or not due or (limit := self._room(free)) is None:
            return self.leave()
        self.listed = self._is_asking = True
        self.ask_at = math.inf
        return Want(self.name, due, self.job.options.version, limit)

    def _room(self, free: int) -> int | None:
        if self.needs_lease:
            # Ask even without a free slot, or a schedule that is always due would get every slot first.
            return None if self.is_due else 0
        ahead = self._ahead()
        room = free + ahead - len(self._reserved)
        return min(room, TAKE_MAX) if room > 0 and len(self._reserved) <= ahead // 2 else None

    def leave(self) -> Want | None:
        """Return the request that leaves the waiting list and passes any due runs on to another worker."""
        if not self.listed:
            return None
        self.listed = False
        return Want(self.name, self.job.due_queues(), self.job.options.version, 0, wait=False)

    def answered(self, want: Want, taken: Taken, now: float, *, is_responsible: bool) -> None:
        self.blocked = self._is_asking = False
        if want.wait:
            self._note(want, taken, now, is_responsible)
        self._answered()

    def _note(self, want: Want, taken: Taken, now: float, is_responsible: bool) -> None:
        if taken.records:
            self._reserved += taken.records
            self._reserved_until = now + RESERVATION_S
        self.is_due = self.needs_lease and taken.next_in_s <= 0
        self.listed = self.needs_lease or len(taken.records) < want.limit
        found = self.is_due or bool(taken.records)
        if self.is_due or not self.listed:
            self.nudge()
        elif self.ask_at == math.inf and (found or not self._by_timer or is_responsible):
            # A worker that came too late for one delayed run leaves the next to the worker that got it. Otherwise, all
            # idle workers would ask for each of them.
            self.ask_at = now + taken.next_in_s
            self._by_timer = True

    def pop(self) -> tuple[str, Record] | None:
        return self._reserved.popleft() if self._reserved else None


class Fetcher:
    """Sends the requests of all feeds, and passes on the answers.

    Args:
        is_responsible: returns whether this worker follows the delayed runs of the given waiting list in any case.
        outbox: called when the outbox may soon have new rows.
    """

    def __init__(
        self,
        periodic_tasks: PeriodicTasks,
        is_responsible: Callable[[str], bool],
        outbox: Callable[[], object],
    ) -> None:
        self._storage = periodic_tasks.storage
        self._is_responsible = is_responsible
        self._outbox = outbox
        self._joins_outbox = False
        self.feeds: list[Feed] = []
        # The feeds that may have something to ask, so that a busy job does not pay for a hundred idle ones.
        self._active: dict[Feed, None] = {}
        self._task = periodic_tasks.add(self._take)

    def check(self, feeds: Sequence[Feed]) -> None:
        """Send whatever these feeds have to ask."""
        self._active.update(dict.fromkeys(feeds))
        self._task.request()

    def woken(self, name: str) -> None:
        """Ask for the runs of a waiting list, or of all if ``name`` is empty."""
        if name in ("", OUTBOX_LIST) and self._storage.outbox is not None:
            self._joins_outbox = True
            if name:
                self._outbox()
        feeds = [feed for feed in self.feeds if name in ("", feed.name)]
        for feed in feeds:
            feed.nudge()
        self.check(feeds)

    async def remove(self, feeds: Sequence[Feed]) -> None:
        self.feeds = [feed for feed in self.feeds if feed not in feeds]
        for feed in feeds:
            self._active.pop(feed, None)
        if wants := [want for feed in feeds if (want := feed.leave())]:
            await self._storage.take(wants)
        for feed in feeds:
            self.woken(feed.name)

    async def _take(self) -> float:
        now = self._storage.monotonic()
        asked: list[tuple[Feed | None, Want]] = [(feed, want) for feed in self._active if (want := feed.want(now))]
        if self._joins_outbox:
            asked.append((None, Want(OUTBOX_LIST, (), 0, 0)))
        self._joins_outbox = False
        if not asked:
            return self._idle_s(now)
        try:
            await self._send(asked)
        except BaseException:
            for feed, _ in asked:
                if feed is not None:
                    feed.nudge()
            raise
        return 0.0

    def _idle_s(self, now: float) -> float:
        """Forget the feeds that have nothing to ask, and return the seconds until one of the others may."""
        self._active = {feed: None for feed in self._active if feed.next_at(now) < math.inf}
        return min((feed.next_at(now) for feed in self._active), default=math.inf) - self._storage.monotonic()

    async def _send(self, asked: Sequence[tuple[Feed | None, Want]]) -> None:
        answers = await self._storage.take([want for _, want in asked])
        now = self._storage.monotonic()
        for (feed, want), taken in zip(asked, answers, strict=True):
            if feed in self._active:
                follows = taken.next_in_s < math.inf and self._is_responsible(feed.name)
                feed.answered(want, taken, now, is_responsible=follows)
                if not feed.listed:
                    self._rejoin(feed.name)

    def _rejoin(self, name: str) -> None:
        """Ask again for other copies of a job, because the whole process has left their waiting list."""
        for feed in self.feeds:
            if feed.name == name and feed.listed:
                feed.nudge()
                self._active[feed] = None
