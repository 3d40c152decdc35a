"""Checks that a job's delay, concurrency, rate and timeout limits hold whenever its function or a step starts."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from tenure.jobs.attempt.handles import AsyncRun
from tests.simulation.jobs.processes import Timeline

# Tolerance for clock drift, and for the small amount by which a loop may catch up with its rate.
MARGIN_S = 0.1
# Items that were already dispatched when the loop saw a rate limit response may still start within this time.
DISPATCHED_S = 0.5


class Limits:
    """Collects violations of the limits set by a job's options.

    Attributes:
        violations: descriptions of calls that started too early, too late or too often.
        due: the earliest allowed start time of each delayed run, by job and run id.
        undisturbed: the only faults are service errors and deployments, so a loop must always honor ``retry_after``.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self.violations: list[str] = []
        self.due: dict[tuple[str, str], float] = {}
        self.undisturbed = False
        self._starts: defaultdict[str, list[float]] = defaultdict(list)
        self._running: defaultdict[str, list[AsyncRun]] = defaultdict(list)
        self._began: dict[AsyncRun, float] = {}
        self._waits: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)

    @contextlib.contextmanager
    def function(self, job: str, options: Mapping[str, Any], run: AsyncRun) -> Iterator[None]:
        """Wrap a call of the job's function."""
        process: Any = asyncio.get_running_loop()
        now, width = self._timeline.now, options.get("item_concurrency", 1)
        exclusive = run.item is not None and ("every" in options or "resources" in options)
        name = f"{job if exclusive else _group(job, run)} in {process.name}"
        starts, running = self._starts[name], self._running[name]
        if now < self.due.get((job, run.id), 0.0) - MARGIN_S:
            self.violations.append(f"{name} has begun at {now:.1f}, before it was due at {self.due[job, run.id]:.1f}")
        if sum(each.lease.confidence != "lost" for each in running) >= width:
            self.violations.append(f"{name} has more than {width} items in progress")
        # Items dispatched at the correct rate can still start together if they waited for the same write.
        for count, at in enumerate(reversed(starts), 2):
            if now - at < (count - width - 1) / options.get("item_rate", math.inf) - MARGIN_S:
                self.violations.append(f"{name} exceeds its rate with {count} items in {now - at:.1f} s")
        if self.undisturbed and "timeout" not in options:
            for since, until in self._waits[_group(job, run)]:
                if since + DISPATCHED_S < now < until - MARGIN_S:
                    self.violations.append(f"{name} continues at {now:.1f}, but was asked to wait until {until:.1f}")
        starts.append(now)
        running.append(run)
        self._began[run] = now
        try:
            yield
        finally:
            running.remove(run)

    def call_begins(self, options: Mapping[str, Any], run: AsyncRun) -> None:
        age_s = self._timeline.now - self._began[run]
        if age_s > options.get("timeout", math.inf) + MARGIN_S:
            self.violations.append(f"{run.lease.name} makes a call after its timeout, at {self._timeline.now:.1f}")

    def asked_to_wait(self, job: str, run: AsyncRun, seconds: float) -> None:
        self._waits[_group(job, run)].append((self._timeline.now, self._timeline.now + seconds))


def _group(job: str, run: AsyncRun) -> str:
    """Name the calls that share a limit if the job has no leases, so that its loops and retries can overlap."""
    if run.item is not None and run.attempt > 1:
        return f"{job} retries"
    # A loop that the store has lost can overlap with a new one that has the same id.
    return f"{job} {run.id} {run._invocation.run.instance}"
