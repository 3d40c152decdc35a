"""Helpers for the job observer tests."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.jobs import RunState
from tenure.observe import JobObserver, add_job_observer, remove_job_observer
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.cli.support_cli import environ
from tests.docs.markdown import examples


def run_example(page: str, name: str) -> str:
    """Run a documentation example and return its output. It runs in a subprocess because it changes global settings."""
    command = [sys.executable, "-c", examples(page)[name]]
    done = subprocess.run(command, env=environ(), capture_output=True, text=True, check=False, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


@contextlib.contextmanager
def observing(*observers: JobObserver) -> Iterator[None]:
    for each in observers:
        add_job_observer(each)
    try:
        yield
    finally:
        for each in observers:
            remove_job_observer(each)


class Form:
    """Runs a job written as a coroutine function as either a blocking job or an asyncio job."""

    def __init__(self, blocking: bool) -> None:
        self.blocking = blocking
        self.released = threading.Event()

    def run(self, coordinator: tenure.Coordinator, function: Any, id: str = "a", **options: Any) -> RunState:
        """Make one attempt of a run, for a job named "job"."""
        options.setdefault("backoff", (0, 0))
        if self.blocking:
            return tenure.job(coordinator, "job", **options)(lambda *args: without_loop(function(*args))).run(id)
        return asyncio.run(tenure.aio.job(coordinator, "job", **options)(function).run(id))

    async def step(self, run: Any, name: str, do: Any, **options: Any) -> Any:
        if self.blocking:
            return run.step(name, lambda key: without_loop(do(key)), **options)
        return await run.step(name, do, **options)

    async def hang(self, fake: FakeCoordinator, timeout: float) -> None:
        """Advance the clock past the job's timeout, then hang."""
        if self.blocking:
            fake.clock.advance(timeout + 1)
            self.released.wait(60)
        else:
            await asyncio.to_thread(fake.clock.advance, timeout + 1)
            await asyncio.Event().wait()


@pytest.fixture(params=["blocking", "asyncio"])
def form(request: pytest.FixtureRequest) -> Iterator[Form]:
    yield (made := Form(request.param == "blocking"))
    made.released.set()
