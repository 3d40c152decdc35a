"""Which run of a job this worker claims next. Nothing here does I/O.

A hash spreads the queue's entries over the live workers, so they rarely compete for a run. A worker takes its own share in the order of
the queue. When that is exhausted, it takes what another worker has left lying for a moment.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from tenure.jobs.records import Entry, Owner
from tenure.jobs.storage import Ready

# The worker that is next in line takes over a run after this long, the one after it after twice as long, and so on.
STEAL_AFTER_S: Final = 0.1
# Workers that are further back in line leave it to their next poll. So the cost of a run does not grow with the number of workers.
STEALERS: Final = 4
# A listing ends when it has found so many runs of this worker's share, or so many in all.
ENOUGH_OWN: Final = 200
ENOUGH: Final = 2000
OWN_MAX: Final = 10_000
# If the oldest run of another worker's share has not moved for this long, the whole share is adopted.
STALLED_S: Final = 2.0
# How long an entry is ignored after this worker has considered it, because a listing in progress may still show it.
SETTLED_S: Final = 1.0
OWNED_S: Final = 600.0

Rank = Callable[[Ready], int | None]
"""This worker's place in line for a run, where 0 is the first. None: it must not claim the run."""


class _Ignored(NamedTuple):
    until: float
    owner: Owner | None


class Listing:
    """The runs that one pass over the queue has found for this worker."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.own: list[Ready] = []
        self.others: list[tuple[int, Ready, float]] = []

    @property
    def has_enough(self) -> bool:
        return len(self.own) >= ENOUGH_OWN or len(self.own) + len(self.others) >= ENOUGH


class Finder:
    """One job's runs that this worker knows of. All times are by the server's clock.

    Args:
        is_held: whether this owner may still be executing the run.
        random: draws from 0 to 1. None: the runs of other workers are taken in order, too.

    Attributes:
        list_at: when the queue should be listed again, if the worker has a free slot and nothing to put into it.
        listed_at: when the last listing began.
    """

    def __init__(self, rank: Rank, is_held: Callable[[Ready, Owner], bool], random: Callable[[], float] | None) -> None:
        self._rank, self._is_held, self._random = rank, is_held, random
        self._own: dict[str, tuple[Ready, float]] = {}
        self._order: list[tuple[float, str]] = []
        self._others: list[Ready] = []
        self._stolen: set[str] = set()
        self._ignored: dict[str, _Ignored] = {}
        # By rank, the oldest entry of that worker's share, and since when it has been.
        self._oldest: dict[int, tuple[str, float]] = {}
        self._complete = True
        self.list_at = math.inf
        self.listed_at = -math.inf

    @property
    def next_at(self) -> float:
        """When there will be something to take, or to list."""
        return min(self._order[0][0] if self._order else math.inf, self.list_at)

    def notified(self, run: Ready, now: float) -> None:
        rank = self._rank(run)
        if rank == 0 and len(self._own) < OWN_MAX and (self._complete or run.due > now):
            self._add(run, now, now)
        elif rank is not None:
            # Older runs are still in the store, or it is another worker's turn.
            self._list_after(run, max(run.due, now), rank)

    def put_back(self, run: Ready, now: float) -> None:
        self._add(run, now, now)

    def _add(self, run: Ready, added: float, now: float) -> None:
        """A retry takes its place in the queue when it is due. A ready run has had its place since it was submitted."""
        if run.entry not in self._own:
            self._own[run.entry] = (run, added)
            heapq.heappush(self._order, (run.due or min(run.queued_at, now), run.entry))

    def _list_after(self, run: Ready, ready_since: float, rank: int) -> None:
        # Another worker's retry can wait for the next poll. During an outage of a service there are very many of them.
        if rank <= (0 if run.due else STEALERS):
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
        """Note what has become of a run that was taken."""
        self._ignored[run.entry] = _Ignored(now + SETTLED_S, owner)
        if run.entry in self._stolen and not attempted:
            # What this worker knows about the other shares is out of date.
            self._others.clear()
            self.list_at = min(self.list_at, now + STEAL_AFTER_S)
        self._stolen.discard(run.entry)

    def forget(self) -> None:
        """The workers or the operators' wishes have changed, so every run must be judged again."""
        self._ignored = {key: _Ignored(0.0, each.owner) for key, each in self._ignored.items() if each.owner}

    def forget_owners(self) -> None:
        """The store may have lost writes, so a run may no longer belong to the worker that had it."""
        self._ignored.clear()

    # Listings.

    def begin_listing(self, now: float) -> Listing:
        self.list_at, self.listed_at = math.inf, now
        self._ignored = {
            key: each for key, each in self._ignored.items() if now < each.until + (OWNED_S if each.owner else 0.0)
        }
        return Listing(now)

    def sift(self, listing: Listing, entries: Iterable[Entry]) -> None:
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
        """Replace what this worker knew by what it has found, and by the notifications that have arrived meanwhile."""
        kept = [(run, added) for run, added in self._own.values() if added >= listing.began or not complete]
        self._own, self._order, self._others, self._complete = {}, [], [], complete
        stalled = self._stalled(listing, now)
        for run in [*listing.own, *(run for rank, run, _ in listing.others if rank in stalled)]:
            if not self._is_settled(run, listing.began):
                self._add(run, -math.inf, now)
        for run, added in kept:
            self._add(run, added, now)
        for rank, run, ready_since in listing.others:
            if rank not in stalled and ready_since + min(rank, STEALERS) * STEAL_AFTER_S <= now:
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
