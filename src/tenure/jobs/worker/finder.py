"""Chooses which run of a job this worker should claim next. This module does no I/O.

Queue entries are distributed over the live workers by hash, so workers rarely compete for a run. A worker processes its
own share in queue order. When that is empty, it steals runs that other workers have not picked up promptly.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from tenure.jobs.records import Entry, Owner
from tenure.jobs.storage import Ready

# Each run has an order of preferred workers. If the first does not claim it, the second may after this delay, the third
# after twice the delay, and so on.
STEAL_AFTER_S: Final = 0.1
# Lower-ranked workers wait for their next poll, so that the cost of a run does not grow with the number of workers.
STEALING_WORKERS_MAX: Final = 4
# A listing stops after finding ``LISTING_OWN_RUNS_MAX`` runs for this worker, or ``LISTING_RUNS_MAX`` runs in total.
LISTING_OWN_RUNS_MAX: Final = 200
LISTING_RUNS_MAX: Final = 2000
OWN_RUNS_MAX: Final = 10_000
# If the oldest run assigned to another worker stays queued for this long, this worker takes over all its queued runs.
STALLED_S: Final = 2.0
# How long an entry is ignored after this worker has handled it, because a listing in progress may still include it.
SETTLED_S: Final = 1.0
OWNER_KEPT_S: Final = 600.0

Rank = Callable[[Ready], int | None]
"""Returns this worker's rank for a run, where 0 is the preferred worker, or None if it must not claim the run."""


class _Ignored(NamedTuple):
    until: float
    owner: Owner | None


class Listing:
    """The runs found by one scan of the queue, divided into those assigned to this worker and to other workers."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.own: list[Ready] = []
        self.others: list[tuple[int, Ready, float]] = []

    @property
    def has_enough(self) -> bool:
        return len(self.own) >= LISTING_OWN_RUNS_MAX or len(self.own) + len(self.others) >= LISTING_RUNS_MAX


class Finder:
    """Tracks the queued runs of one job that this worker knows about. All timestamps use the server's clock.

    Args:
        is_held: returns whether the given owner may still be executing the run.
        random: returns a number from 0 to 1, used to shuffle stolen runs. If None, they are taken in queue order.

    Attributes:
        list_at: when to list the queue again, if the worker has spare capacity and no known runs.
        listed_at: when the last listing started.
    """

    def __init__(self, rank: Rank, is_held: Callable[[Ready, Owner], bool], random: Callable[[], float] | None) -> None:
        self._rank, self._is_held, self._random = rank, is_held, random
        self._own: dict[str, tuple[Ready, float]] = {}
        self._order: list[tuple[float, str]] = []
        self._others: list[Ready] = []
        self._stolen: set[str] = set()
        self._ignored: dict[str, _Ignored] = {}
        # The oldest queue entry assigned to each other worker (keyed by rank), and when it became the oldest.
        self._oldest: dict[int, tuple[str, float]] = {}
        self._complete = True
        self.list_at = math.inf
        self.listed_at = -math.inf

    @property
    def next_at(self) -> float:
        """The next time at which a known run becomes due or the queue should be listed."""
        return min(self._order[0][0] if self._order else math.inf, self.list_at)

    def notified(self, run: Ready, now: float) -> None:
        rank = self._rank(run)
        if rank == 0 and len(self._own) < OWN_RUNS_MAX and (self._complete or run.due > now):
            self._add(run, now, now)
        elif rank is not None:
            # Older runs have not been listed yet, or the run is assigned to another worker.
            self._list_after(run, max(run.due, now), rank)

    def put_back(self, run: Ready, now: float) -> None:
        self._add(run, now, now)

    def _add(self, run: Ready, added: float, now: float) -> None:
        """Add a run to this worker's share. Retries are ordered by due time, and ready runs by submission time."""
        if run.entry not in self._own:
            self._own[run.entry] = (run, added)
            heapq.heappush(self._order, (run.due or min(run.queued_at, now), run.entry))

    def _list_after(self, run: Ready, ready_since: float, rank: int) -> None:
        # Retries assigned to other workers wait for the next poll, because an external outage can produce many.
        if rank <= (0 if run.due else STEALING_WORKERS_MAX):
            self.list_at = min(self.list_at, ready_since + rank * STEAL_AFTER_S)

    def take(self, now: float) -> Ready | None:
        if self._order and self._order[0][0] <= now:
            run = self._own.pop(heapq.heappop(self._order)[1])[0]
        elif self._others:
            run = self._others.pop()
            self._stolen.add(run.entry)
        else:
            return None
        if not self._complete and not self._others and not (self._order and self._order[0][0] <= now):
            self.list_at = now
        return run

    def considered(self, run: Ready, now: float, *, attempted: bool, owner: Owner | None) -> None:
        """Record the result of trying to execute a run returned by ``take``."""
        self._ignored[run.entry] = _Ignored(now + SETTLED_S, owner)
        if run.entry in self._stolen and not attempted:
            # The run was assigned to another worker and could not be claimed, so the cached list of such runs is stale.
            self._others.clear()
            self.list_at = min(self.list_at, now + STEAL_AFTER_S)
        self._stolen.discard(run.entry)

    def forget(self) -> None:
        """Stop ignoring recently handled runs, because the set of workers or the job's pause state has changed."""
        self._ignored = {key: _Ignored(0.0, each.owner) for key, each in self._ignored.items() if each.owner}

    def forget_owners(self) -> None:
        """Discard cached run owners, which may be wrong after the store has lost writes."""
        self._ignored.clear()

    # Methods that refresh the known runs from a scan of the queue.

    def begin_listing(self, now: float) -> Listing:
        self.list_at, self.listed_at = math.inf, now
        self._ignored = {
            key: each for key, each in self._ignored.items() if now < each.until + (OWNER_KEPT_S if each.owner else 0.0)
        }
        return Listing(now)

    def add_entries(self, listing: Listing, entries: Iterable[Entry]) -> None:
        for entry in entries:
            run, ignored = Ready.of(entry.key, entry.run), self._ignored.get(entry.key)
            owners = (entry.claimed_by, ignored and ignored.owner)
            if (ignored and listing.began < ignored.until) or any(each and self._is_held(run, each) for each in owners):
                continue
            if (rank := self._rank(run)) == 0:
                listing.own.append(run)
            elif rank is not None:
                listing.others.append((rank, run, max(run.due, min(entry.run.updated, listing.began))))

    def end_listing(self, listing: Listing, now: float, *, complete: bool) -> None:
        """Replace the known runs with the listing's results, keeping those announced while it was in progress."""
        kept = [(run, added) for run, added in self._own.values() if added >= listing.began or not complete]
        self._own, self._order, self._others, self._complete = {}, [], [], complete
        stalled = self._stalled(listing, now)
        for run in [*listing.own, *(run for rank, run, _ in listing.others if rank in stalled)]:
            if not self._is_settled(run, listing.began):
                self._add(run, -math.inf, now)
        for run, added in kept:
            self._add(run, added, now)
        for rank, run, ready_since in listing.others:
            if rank not in stalled and ready_since + min(rank, STEALING_WORKERS_MAX) * STEAL_AFTER_S <= now:
                self._others.append(run)
            elif rank not in stalled:
                self._list_after(run, ready_since, rank)
        random = self._random
        self._others.sort(key=(lambda run: run.entry) if random is None else (lambda run: random()), reverse=True)
        if not complete and not self._others and not listing.own:
            self.list_at = min(self.list_at, now + SETTLED_S)

    def _is_settled(self, run: Ready, began: float) -> bool:
        return (ignored := self._ignored.get(run.entry)) is not None and began < ignored.until

    def _stalled(self, listing: Listing, now: float) -> set[int]:
        oldest: dict[int, str] = {}
        for rank, run, ready_since in listing.others:
            if ready_since <= now:
                oldest[rank] = min(oldest.get(rank, run.entry), run.entry)
        before, self._oldest = self._oldest, {}
        for rank, key in oldest.items():
            self._oldest[rank] = before[rank] if before.get(rank, ("",))[0] == key else (key, now)
        return {rank for rank, (_, since) in self._oldest.items() if now - since >= STALLED_S}
