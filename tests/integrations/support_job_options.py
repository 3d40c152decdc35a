"""Checks that apply to the ``job`` decorator of each framework."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable
from typing import Any

import tenure
from tenure.testing import JobDriver, eventually

TIMEOUT_S = 60


def wait_until_done(coordinator: tenure.Coordinator, job: Any, ids: str) -> None:
    """Submit runs one at a time, and wait until the workers have finished each."""
    eventually(lambda: job.name in coordinator.jobs.names(), TIMEOUT_S)
    for id in ids:
        coordinator.jobs.submit(job.name, id)
        eventually(functools.partial(_is_done, coordinator, job.name, id), TIMEOUT_S)


def _is_done(coordinator: tenure.Coordinator, name: str, id: str) -> bool:
    return coordinator.jobs.run(name, id).state == "done"


class Options:
    """Defines a blocking and an asyncio job for each option under test.

    ``context`` is a function that raises if it is called outside the framework's application context.
    """

    def __init__(self, job: Any, coordinator: tenure.Coordinator, context: Callable[[], object] = lambda: None) -> None:
        self._coordinator, self._context = coordinator, context
        self._errors: list[str] = []
        self._released, self._barrier = threading.Event(), threading.Barrier(3, timeout=TIMEOUT_S)
        self._arrived: list[str] = []
        self._all_arrived = asyncio.Event()
        options: dict[str, dict[str, Any]] = {
            "hang": {"timeout": 0.05},
            "fail": {"on_error": self._on_error},
            "meet": {"concurrency": 3},
            "chain": {},
        }
        self.jobs = {
            name: job(name, max_attempts=1, **options[kind])(getattr(self, name))
            for kind in options
            for name in (kind, f"{kind}_async")
        }

    def _on_error(self, run: Any, error: Exception) -> None:
        self._context()
        self._errors.append(str(error))

    def hang(self, run: Any) -> None:
        self._released.wait(TIMEOUT_S)

    async def hang_async(self, run: Any) -> None:
        await asyncio.Event().wait()

    def fail(self, run: Any) -> None:
        raise ValueError("blocking")

    async def fail_async(self, run: Any) -> None:
        raise ValueError("asyncio")

    def meet(self, run: Any) -> None:
        self._context()
        self._barrier.wait()

    async def meet_async(self, run: Any) -> None:
        self._context()
        self._arrived.append(run.id)
        if len(self._arrived) == 3:
            self._all_arrived.set()
        await self._all_arrived.wait()

    def chain(self, run: Any, delay: float) -> None:
        if run.id == "a":
            self._coordinator.jobs.submit("chain_async", "b", delay, delay=delay)
            self.jobs["chain"].submit("b", delay, delay=delay)

    async def chain_async(self, run: Any, delay: float) -> None:
        if run.id == "b":
            await self.jobs["chain_async"].submit("c", delay, delay=delay)

    def check_with_driver(self) -> None:
        with JobDriver([self.jobs["chain"], self.jobs["chain_async"]]) as driver:
            driver.run("a", 600)
            for expected in ([("chain", "b"), ("chain_async", "b")], [("chain_async", "c")], []):
                assert [(run.job, run.id) for run in driver.coordinator.jobs.runs(state="scheduled")] == expected
                driver.advance(601)
            assert len(list(driver.coordinator.jobs.runs(state="done"))) == 4

    def check_with_workers(self) -> None:
        jobs = self._coordinator.jobs
        eventually(lambda: set(self.jobs) <= set(jobs.names()), TIMEOUT_S)
        for name in self.jobs.keys() - {"chain", "chain_async"}:
            for id in "abc" if name.startswith("meet") else "a":
                jobs.submit(name, id)
        jobs.submit("chain", "a", 0.05)
        try:
            eventually(lambda: len(list(jobs.runs(state="done"))) == 10, TIMEOUT_S)
            eventually(lambda: len(list(jobs.runs(state="failed"))) == 4 and len(self._errors) == 2, TIMEOUT_S)
        finally:
            self._released.set()
        assert sorted(self._errors) == ["asyncio", "blocking"]
        assert all("TimeoutError" in str(jobs.run(name, "a").error) for name in ("hang", "hang_async"))
