"""Checks the limits that a job's options promise, at the moments at which its function and its calls begin."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from tenure.jobs.attempt.handles import AsyncRun
from tests.jobs.simulation.processes import Timeline

# It covers the drift of the clocks, and what a loop may make up for.
MARGIN_S = 0.1
# Items that were handed out before the loop heard of a refusal begin within this time.
HANDED_OUT_S = 0.5


class Limits:
    """Attributes:
    violations: what has begun too early, too late or too often.
    due: before when each delayed run must not begin, by job and id.
    undisturbed: only the service fails, so nothing can make a loop forget that it was asked to wait.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self.violations: list[str] = []
        self.due: dict[tuple[str, str], float] = {}
        self.undisturbed = False
        self._starts: defaultdict[tuple[str, int], list[float]] = defaultdict(list)
        self._running: defaultdict[tuple[str, int], dict[AsyncRun, float]] = defaultdict(dict)
        self._waits: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)

    @contextlib.contextmanager
    def function(self, job: str, options: Mapping[str, Any], run: AsyncRun) -> Iterator[None]:
        """Surrounds a call of the job's function. The name of the lease tells a loop from the items that it has split off."""
        now, name, width = self._timeline.now, run.lease.name, options.get("item_concurrency", 1)
        starts, running = self._starts[name, run.token], self._running[name, run.token]
        if now < self.due.get((job, run.id), 0.0) - MARGIN_S:
            self.violations.append(f"{name} has begun at {now:.1f}, before it was due at {self.due[job, run.id]:.1f}")
        if sum(each.lease.confidence != "lost" for each in running) >= width:
            self.violations.append(f"{name} has more than {width} items in progress")
        # Items that were handed out at the rate begin together if they have waited for the same write.
        for count, at in enumerate(reversed(starts), 2):
            if now - at < (count - width - 1) / options.get("item_rate", math.inf) - MARGIN_S:
                self.violations.append(f"{name} exceeds its rate with {count} items in {now - at:.1f} s")
        if self.undisturbed and "timeout" not in options:
            for since, until in self._waits[name]:
                if since + HANDED_OUT_S < now < until - MARGIN_S:
                    self.violations.append(f"{name} continues at {now:.1f}, but was asked to wait until {until:.1f}")
        starts.append(now)
        running[run] = now
        try:
            yield
        finally:
            del running[run]

    def call_begins(self, options: Mapping[str, Any], run: AsyncRun) -> None:
        age_s = self._timeline.now - self._running[run.lease.name, run.token][run]
        if age_s > options.get("timeout", math.inf) + MARGIN_S:
            self.violations.append(f"{run.lease.name} makes a call after its timeout, at {self._timeline.now:.1f}")

    def asked_to_wait(self, run: AsyncRun, seconds: float) -> None:
        self._waits[run.lease.name].append((self._timeline.now, self._timeline.now + seconds))
