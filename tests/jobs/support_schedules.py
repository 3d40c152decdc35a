"""Helpers for the schedule tests."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tenure
from tenure.jobs import Job
from tenure.jobs.storage import JobStorage
from tenure.testing import FakeCoordinator
from tests.support import eventually

PERIOD = 20
"""The schedule interval in seconds. It is short because advancing the fake clock is slow while a lease is held."""
PATIENCE_S = 20.0
NEVER = "0 0 29 2 *"
"""A cron expression that never fires during a test."""

FORMS = pytest.mark.parametrize("form", ["blocking", "asyncio"])
KINDS = pytest.mark.parametrize("kind", ["schedule", "job"])


class Timeline:
    """Advances a fake coordinator's clock to one second after a scheduled time, and numbers the times from there.

    Attributes:
        ran: the numbers of the scheduled times passed to ``note``.
    """

    def __init__(self, fake: FakeCoordinator, every: int = PERIOD) -> None:
        self.fake, self.every = fake, every
        self.now = JobStorage(fake).now
        self._zero = datetime.fromtimestamp((self.now() // every + 1) * every, timezone.utc)
        fake.clock.advance(self._zero.timestamp() + 1 - self.now())
        self.ran: list[float] = []

    def number(self, due: datetime | None) -> float:
        assert due is not None
        return (due - self._zero) / timedelta(seconds=self.every)

    def note(self, due: datetime | None) -> None:
        self.ran.append(self.number(due))

    def periodic(self, kind: str = "schedule", function: Callable[[Any], object] | None = None, **options: Any) -> Job:
        """Define a schedule or scheduled job that calls ``function`` (default ``note``) with each due time."""
        return periodic(self.fake, kind, function or self.note, every=self.every, **options)

    def skipped(self) -> list[tuple[float, float, str]]:
        found = self.fake.jobs.state("job").skipped
        return [(self.number(each.first), self.number(each.last), each.reason) for each in found]


def periodic(coordinator: tenure.Coordinator, kind: str, function: Callable[[Any], object], **options: Any) -> Job:
    if kind == "schedule":
        return tenure.scheduled(coordinator, "job", **options)(function)
    return tenure.job(coordinator, "job", **options)(lambda run: function(run.due))


def advance_until(fake: FakeCoordinator, condition: Callable[[], object], step_s: float = 0.01) -> None:
    """Advance the clock until ``condition`` holds, in steps small enough for the job's threads to keep up."""

    def holds() -> object:
        if not (result := condition()):
            fake.clock.advance(step_s)
        return result

    eventually(holds, PATIENCE_S)


def outcomes(coordinator: tenure.Coordinator, name: str = "job") -> list[str]:
    """Return the outcomes of a job's recent scheduled runs, oldest first."""
    return [run.outcome for run in reversed(coordinator.jobs.state(name).runs)]


def problem_ids(coordinator: tenure.Coordinator) -> list[str]:
    return [problem.id for problem in coordinator.jobs.problems()]


@contextlib.contextmanager
def in_event_loop(job: Any) -> Iterator[None]:
    """Run an asyncio job in an event loop on another thread during the block."""
    started, stop = threading.Event(), threading.Event()

    async def main() -> None:
        async with job:
            started.set()
            await asyncio.to_thread(stop.wait)

    (thread := threading.Thread(target=lambda: asyncio.run(main()))).start()
    try:
        assert started.wait(PATIENCE_S)
        yield
    finally:
        stop.set()
        thread.join()


def serving(
    form: str, coordinator: tenure.Coordinator, function: Callable[[datetime], object], **options: Any
) -> contextlib.AbstractContextManager[object]:
    """Run a schedule named ``job`` during the block. The asyncio variant calls ``function`` in a thread."""
    if form == "blocking":
        return periodic(coordinator, "schedule", function, **options)

    async def in_thread(due: datetime) -> None:
        await asyncio.to_thread(function, due)

    return in_event_loop(tenure.scheduled(coordinator, "job", **options)(in_thread))
