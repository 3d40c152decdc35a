"""Checks that a job's delay, concurrency, resources and timeout hold whenever its function or a step starts."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from tenure.jobs.attempt.handles import AsyncRun
from tenure.jobs.definition import JobSettings
from tests.simulation.jobs.processes import Timeline

# Tolerance for clock drift.
MARGIN_S = 0.1


class Limits:
    """Collects violations of the limits set by a job's options.

    Attributes:
        violations: descriptions of calls that started too early, too late or too often.
        due: the earliest allowed start time of each delayed run, by job and run id.
        undisturbed: the only faults are service errors and deployments, so a run must always honor ``retry_after``.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self.violations: list[str] = []
        self.due: dict[tuple[str, str], float] = {}
        self.undisturbed = False
        self._running: defaultdict[str, list[AsyncRun]] = defaultdict(list)
        self._holders: defaultdict[str, list[AsyncRun]] = defaultdict(list)
        self._began: dict[AsyncRun, float] = {}
        self._retry_at: dict[tuple[str, str], float] = {}

    @contextlib.contextmanager
    def function(self, job: str, options: Mapping[str, Any], run: AsyncRun) -> Iterator[None]:
        """Wrap a call of the job's function."""
        process: Any = asyncio.get_running_loop()
        now, name = self._timeline.now, f"{job} in {process.name}"
        running = self._running[name]
        resources = options.get("resources", [])
        is_serial = "every" in options or (resources and not callable(resources))
        width = 1 if is_serial else options.get("concurrency", JobSettings.concurrency)
        names = resources(*run.args) if callable(resources) else resources
        for resource in names:
            self._check_is_free(resource, run)
            self._holders[resource].append(run)
        if now < (due := self.due.get((job, run.id), 0.0)) - MARGIN_S:
            self.violations.append(f"{name} has begun {run.id} at {now:.1f}, before it was due at {due:.1f}")
        if process.name.startswith("work") and sum(each.lease.confidence != "lost" for each in running) >= width:
            self.violations.append(f"{name} has more than {width} runs in progress")
        until = self._retry_at.get((job, run.id), 0.0)
        if self.undisturbed and not options.keys() & {"timeout", "max_attempts"} and now < until - MARGIN_S:
            self.violations.append(f"{name} continues {run.id} at {now:.1f}, but was asked to wait until {until:.1f}")
        running.append(run)
        self._began[run] = now
        try:
            yield
        finally:
            running.remove(run)
            for resource in names:
                self._holders[resource].remove(run)

    def _check_is_free(self, resource: str, run: AsyncRun) -> None:
        """A call that has lost its lease, as a frozen or dead one does, is left to the fencing token."""
        for other in self._holders[resource]:
            if "lost" not in (other.lease.confidence, run.lease.confidence):
                self.violations.append(
                    f"{run.lease.name} overlaps with {other.lease.name} on {resource} at {self._timeline.now:.1f}"
                )

    def call_begins(self, options: Mapping[str, Any], run: AsyncRun) -> None:
        age_s = self._timeline.now - self._began[run]
        if age_s > options.get("timeout", math.inf) + MARGIN_S:
            self.violations.append(f"{run.lease.name} makes a call after its timeout, at {self._timeline.now:.1f}")

    def asked_to_wait(self, job: str, run: AsyncRun, seconds: float) -> None:
        self._retry_at[job, run.id] = self._timeline.now + seconds
