"""Detect leaked leases, waiters, tasks, threads and file descriptors."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from tenure.electors.runs.background import background
from tests.cluster.client.support import pending_counts
from tests.contract.support_forms import TIMEOUT_S
from tests.support import eventually

BATCH_SIZE = 25


def _descriptors() -> int:
    return len(os.listdir("/proc/self/fd" if sys.platform == "linux" else "/dev/fd"))


class LeakCheck:
    """A baseline of resource counts, which ``check`` compares with the counts at the end of the test."""

    def __init__(self, coordinator: Any, loop: asyncio.AbstractEventLoop | None) -> None:
        self._loop = loop
        self._coordinator = coordinator
        # Start the process-wide background loop now, so that it is part of the baseline.
        background()
        self._before = self._now()

    def _now(self) -> tuple[int, int, int]:
        # The logging thread never exits once it has started, and worker threads are counted separately.
        threads = [each for each in threading.enumerate() if each.name not in ("tenure-worker", "tenure-log")]
        return _descriptors(), len(threads), len(background().closers)

    def left(self) -> dict[str, int]:
        """Return the number of leaked resources of each kind."""
        counts = pending_counts(self._coordinator)
        workers = [each for each in threading.enumerate() if each.name == "tenure-worker"]
        found = {what: number for what, number in counts.items() if what != "timers"}
        found["leases in the table"] = len(list(self._coordinator.leases()))
        found["runs"] = background().live + len(background()._tasks)
        # Idle worker threads exit by themselves, so report only those beyond two for each concurrent run.
        found["workers"] = max(0, len(workers) - 2 * BATCH_SIZE)
        now = (now - was for now, was in zip(self._now(), self._before, strict=True))
        found["descriptors"], found["threads"], found["to be closed at exit"] = now
        if self._loop is not None:
            found["tasks"] = len(asyncio.run_coroutine_threadsafe(_tasks(), self._loop).result(TIMEOUT_S)) - 1
        return {what: number for what, number in found.items() if number > 0}

    def check(self) -> None:
        gc.collect()
        # One empty count is enough. A second one could see a passing request, such as an election's report.
        try:
            eventually(lambda: not self.left(), 20.0)
        except AssertionError:
            raise AssertionError(f"leaked: {self.left()}") from None


async def _tasks() -> set[Any]:
    return asyncio.all_tasks()


def batches(rounds: int) -> Iterator[range]:
    for first in range(0, rounds, BATCH_SIZE):
        yield range(first, min(rounds, first + BATCH_SIZE))


class Broken(Exception):
    pass


def interrupt(when: Callable[[], object]) -> threading.Thread:
    """Start a thread that sends SIGINT to the main thread as soon as ``when()`` is true."""

    def run() -> None:
        eventually(when, TIMEOUT_S)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    thread = threading.Thread(target=run)
    thread.start()
    return thread
