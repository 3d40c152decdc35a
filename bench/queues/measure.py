"""The measurements of one library. All processes read the same monotonic clock."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import random
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess

from bench.queues.setting import Setting, Start

PATIENCE_S = 120.0
# Time limits, because a library that polls would take too long for all samples or for the whole backlog.
SAMPLING_S = 4.0
DRAINING_S = 8.0
RESUME_WITHIN_S = 2.0


class Bench:
    """One library with an empty database. ``submit`` takes the number of a run."""

    def __init__(self, setting: Setting, reports: Connection, submit: Callable[[int], object]) -> None:
        self._setting, self._reports, self._submit = setting, reports, submit
        self._numbers = itertools.count(1)
        self._workers: list[BaseProcess] = []

    @contextmanager
    def workers(self, count: int) -> Iterator[None]:
        try:
            self._add_workers(count)
            yield
        finally:
            for worker in self._workers:
                worker.kill()
                worker.join()
            self._workers.clear()

    def _add_workers(self, count: int) -> None:
        for _ in range(count):
            worker = multiprocessing.get_context("forkserver").Process(target=self._setting.work)
            worker.start()
            self._workers.append(worker)

    def _next_start(self, wanted: Callable[[int], bool], within_s: float) -> Start | None:
        deadline = time.monotonic() + within_s
        while self._reports.poll(max(0.0, deadline - time.monotonic())):
            start: Start = self._reports.recv()
            if wanted(start.number):
                return start
        return None

    def _await_start(self, wanted: Callable[[int], bool]) -> Start:
        if (start := self._next_start(wanted, PATIENCE_S)) is None:
            raise SystemExit(f"{self._setting.program}: no run has started for {PATIENCE_S:.0f} s")
        return start

    def _time_one(self, number: int) -> tuple[float, Start]:
        began = time.monotonic()
        self._submit(number)
        start = self._await_start(number.__eq__)
        return start.at - began, start

    def latency(self, samples: int) -> float:
        """The median seconds from the call of ``submit`` until the run starts on an idle worker."""
        self._time_one(next(self._numbers))
        seconds: list[float] = []
        deadline = time.monotonic() + SAMPLING_S
        while len(seconds) < samples and (len(seconds) < 5 or time.monotonic() < deadline):
            # Let the worker become idle. The random pause scales with the latency, so that submits hit a polling worker
            # at random points of its cycle.
            time.sleep(0.02 + random.uniform(0, max(seconds, default=0.0)))
            seconds.append(self._time_one(next(self._numbers))[0])
        return statistics.median(seconds)

    def fill(self, runs: int) -> tuple[set[int], float]:
        """Submit a backlog from one thread. Returns its numbers, and the submits per second."""
        numbers, began = list(itertools.islice(self._numbers, runs)), time.monotonic()
        for number in numbers:
            self._submit(number)
        return set(numbers), runs / (time.monotonic() - began)

    def drain(self, backlog: set[int]) -> float:
        """The runs started per second. The first fifth does not count, because some workers are still starting then."""
        times: list[float] = []
        while backlog and (len(times) < 10 or times[-1] - times[0] < DRAINING_S):
            start = self._await_start(backlog.__contains__)
            backlog.remove(start.number)
            times.append(start.at)
        counted = sorted(times)[len(times) // 5 :]
        return (len(counted) - 1) / (counted[-1] - counted[0])

    def resumption(self, kills: int) -> float | None:
        """Return the median seconds from a SIGKILL until the run restarts on another worker, or None on a timeout."""
        seconds = []
        for _ in range(kills):
            # Use a new run for each kill, because a library may back off if a run keeps losing its worker.
            number = -next(self._numbers)
            victim = self._time_one(number)[1].pid
            # Wait until the other worker is up and the library has recorded the run as in progress.
            self.latency(5)
            time.sleep(1.0)
            killed = time.monotonic()
            os.kill(victim, signal.SIGKILL)
            if (start := self._next_start(number.__eq__, RESUME_WITHIN_S)) is None:
                return None
            seconds.append(start.at - killed)
            self._add_workers(1)
        return statistics.median(seconds)
