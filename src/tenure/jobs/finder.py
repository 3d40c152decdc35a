"""Which run this process tries next. It lists the runs only when the job's bell has changed."""

from __future__ import annotations

import math
import threading
from collections import deque
from typing import Final

from tenure.core.runtime.env import entropy
from tenure.jobs.claim import Definition
from tenure.jobs.tries import ready_at

# For a bell that nobody rang, because its process died first.
LIST_ANYWAY_S: Final = 30.0
# A long backlog is listed less often: listing takes at most this part of the time.
LISTING_SHARE: Final = 0.05
# Processes take this many of the oldest runs in different orders, so that they seldom ask for the same lease.
SHUFFLED: Final = 64


class Finder:
    """The runs that this process knows of. Any thread may call the methods that do not wait."""

    def __init__(self, job: Definition) -> None:
        self._job, self._ledger = job, job.ledger
        self._lock = threading.Lock()
        self._ready: deque[str] = deque()
        # By id: when to look at the run again.
        self._later: dict[str, float] = {}
        self._taken: set[str] = set()
        self._bell: bytes | None = None
        self._listed = self._next_look = -math.inf

    async def look(self, *, now: bool = False) -> None:
        """Learn of new runs, at most once in ``poll`` seconds unless ``now``."""
        ledger, clock = self._ledger, self._ledger.coordinator.blocking.monotonic
        began = clock()
        if now or began >= self._next_look:
            self._next_look = began + self._job.poll
            record = await ledger.get(ledger.bell)
            bell = record.value if record else None
            if now or bell != self._bell or began - self._listed >= LIST_ANYWAY_S:
                listing = clock()
                await self._list()
                self._bell, self._listed = bell, began
                self._next_look = max(self._next_look, began + min((clock() - listing) / LISTING_SHARE, LIST_ANYWAY_S))
        wall = ledger.now()
        with self._lock:
            for id in reversed([id for id, at in self._later.items() if at <= wall]):
                del self._later[id]
                self._ready.appendleft(id)

    async def _list(self) -> None:
        found = [(run, at) for run in await self._ledger.open_runs() if (at := ready_at(self._job, run)) is not None]
        ready = [run for run, at in found if not at]
        draws = bytes(len(ready)) if self._job.shared else entropy(len(ready))
        # A run on request may pass a pause, and a running one may have lost its process.
        order = sorted(
            range(len(ready)),
            key=lambda n: (ready[n].despite is None, ready[n].state != "running", n // SHUFFLED, draws[n]),
        )
        with self._lock:
            self._ready = deque(ready[n].id for n in order)
            self._later = {run.id: at for run, at in found if at}

    def add(self, id: str, *, first: bool = False) -> None:
        with self._lock:
            self._ready.insert(0 if first else len(self._ready), id)

    @property
    def waiting(self) -> int:
        """How many runs may be ready."""
        return len(self._ready)

    @property
    def next_at(self) -> float:
        """When the next of the other runs is worth a look."""
        with self._lock:
            return min(self._later.values(), default=math.inf)

    def take(self) -> str | None:
        with self._lock:
            while self._ready:
                id = self._ready.popleft()
                if id not in self._taken:
                    self._taken.add(id)
                    return id
                self._later[id] = self._ledger.now() + self._job.poll
            return None

    def give_back(self, id: str, at: float | None) -> None:
        """Look at a run again from ``at`` on. None: not unless a listing shows it."""
        with self._lock:
            self._taken.discard(id)
            if at is not None:
                self._later[id] = at
