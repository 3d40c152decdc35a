"""The measurements of one library. All processes read the same monotonic clock."""

from __future__ import annotations

import itertools
import math
import multiprocessing
import os
import random
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess

from bench.queues.setting import OTHER_CUSTOMERS, Client, Setting, Start

PATIENCE_S = 120.0
# A time limit, because a library that polls would take too long for all samples.
SAMPLING_S = 3.0
DRAINED_POLL_S = 0.01
FILLING_THREADS = 4
RESUME_WITHIN_S = 20.0
GAPS = 200


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out after {PATIENCE_S:.0f} s waiting until {what}")
        time.sleep(DRAINED_POLL_S)


class Bench:
    """One library with an empty backend."""

    def __init__(self, setting: Setting, reports: Connection, client: Client) -> None:
        self._setting, self._reports, self._client = setting, reports, client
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
        forks = multiprocessing.get_context("forkserver")
        # The workers wait for each other, so that their start-up times do not count.
        together = forks.Barrier(count + 1)
        for _ in range(count):
            worker = forks.Process(target=self._setting.work, args=(together,))
            worker.start()
            self._workers.append(worker)
        together.wait(PATIENCE_S)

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
        self._client.submit(number)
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

    def _take(self, count: int) -> list[int]:
        return list(itertools.islice(self._numbers, count))

    def submit_rate(self, runs: int, *, bulk: bool) -> float | None:
        """Return the submits per second from one thread, or None if the library cannot submit in bulk."""
        self._client.submit(next(self._numbers))
        numbers, began = self._take(runs), time.monotonic()
        if not bulk:
            for number in numbers:
                self._client.submit(number)
        elif self._client.submit_many is None:
            return None
        else:
            self._client.submit_many(numbers)
        return runs / (time.monotonic() - began)

    def completion_rate(self, runs: int) -> float:
        """Drain a backlog. Return the runs per second from the first start until the last completion is stored."""
        numbers = self._take(runs)
        if self._client.submit_many is None:
            with ThreadPoolExecutor(FILLING_THREADS) as threads:
                list(threads.map(self._client.submit, numbers))
        else:
            self._client.submit_many(numbers)
        backlog, began = set(numbers), math.inf
        with self.workers(self._setting.load.workers):
            while backlog:
                start = self._await_start(backlog.__contains__)
                backlog.remove(start.number)
                began = min(began, start.at)
            # Polling only begins now, so that it does not slow the workers down.
            wait_until(self._client.is_drained, f"{self._setting.program} has completed every run")
            return runs / (time.monotonic() - began)

    def _submit_backlog(self, runs: int) -> None:
        assert self._client.submit_many is not None
        self._client.submit_many(self._take(runs))

    def beside_backlog(self, runs: int, after_s: float) -> float:
        """Return the seconds until another customer's run starts, if it is submitted ``after_s`` after a backlog."""
        self._time_one(OTHER_CUSTOMERS)
        self._submit_backlog(runs)
        time.sleep(after_s)
        return self._time_one(OTHER_CUSTOMERS + 1)[0]

    def gap(self, runs: int) -> float:
        """Return the 95th percentile of the seconds between the first starts of one customer's backlog."""
        self._submit_backlog(runs)
        times = [self._await_start(bool).at for _ in range(3)]
        while len(times) < min(runs, GAPS) and times[-1] < times[0] + 3 * SAMPLING_S:
            times.append(self._await_start(bool).at)
        gaps = [after - before for before, after in itertools.pairwise(times)]
        return statistics.quantiles(gaps, n=20, method="inclusive")[-1]

    def requests_per_run(self, runs: int) -> float:
        """Drain a backlog, and count each worker's requests from its own start until that of its last run."""
        self._submit_backlog(runs)
        starts = [self._await_start(bool) for _ in range(runs)]
        return sum({each.pid: each.requests for each in starts}.values()) / runs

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
