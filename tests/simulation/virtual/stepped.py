"""A machine that a test drives step by step, choosing when timers fire and when disk jobs run."""

from __future__ import annotations

import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, cast

from tenure.cluster.platform.ports import Disk, Env
from tests.simulation.virtual.disk import SimDisk

START_S = 1000.0


class SteppedTimer:
    """See ``ports.Handle``."""

    def __init__(self, at: float, fn: Callable[..., object], args: tuple[object, ...]) -> None:
        self.at = at
        self.fn: Callable[..., object] | None = fn
        self.args = args

    def cancel(self) -> None:
        self.fn = None

    def fire(self) -> None:
        if self.fn is not None:
            self.fn(*self.args)


class SteppedEnv:
    """The ``ports.Env`` of one process. Time does not advance unless a subclass overrides ``now``.

    Attributes:
        over: whether the process has crashed, after which no more callbacks run.
        rate: how many seconds the clock advances per real second.
    """

    def __init__(self, drive: SimDisk, rng: random.Random, numbers: Iterator[int] | None = None) -> None:
        self.drive = drive
        self.random = rng
        self.over = False
        self.rate = 1.0
        self.timers: list[tuple[float, int, SteppedTimer]] = []
        self._numbers = itertools.count() if numbers is None else numbers
        self.soon: deque[SteppedTimer] = deque()
        self.disk_jobs: deque[tuple[Callable[[], Any], Callable[[BaseException | None], None]]] = deque()

    @property
    def port(self) -> Env:
        """This object, typed as ``Env``. It implements only what a node without sockets needs."""
        return cast(Env, self)

    def now(self) -> float:
        return START_S

    def clock(self) -> float:
        return START_S + (self.now() - START_S) * self.rate

    def wall(self) -> float:
        return 1_700_000_000.0 + self.now()

    def entropy(self, size: int) -> bytes:
        return self.random.randbytes(size)

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> SteppedTimer:
        timer = SteppedTimer(self.now() + delay_s / self.rate, fn, args)
        heapq.heappush(self.timers, (timer.at, next(self._numbers), timer))
        return timer

    def call_soon(self, fn: Callable[..., object], *args: object) -> SteppedTimer:
        timer = SteppedTimer(self.now(), fn, args)
        self.soon.append(timer)
        return timer

    def disk(self, directory: str) -> Disk:
        return self.drive.mount()

    def on_disk_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        self.disk_jobs.append((work, done))

    def start_sync_thread(self) -> None:
        """Do nothing, because there is no sync thread."""

    def on_work_thread(self, work: Callable[[], Any], done: Callable[[BaseException | None], None]) -> None:
        self.on_disk_thread(work, done)

    # Called by the test.

    def work(self) -> None:
        """Run the next disk job and queue its ``done`` callback."""
        work, done = self.disk_jobs.popleft()
        error: BaseException | None = None
        try:
            work()
        except Exception as caught:
            error = caught
        self.call_soon(done, error)

    def turn(self) -> None:
        """Run the callbacks that are queued now, but not those that they queue in turn."""
        for _ in range(len(self.soon)):
            self.soon.popleft().fire()

    def run_soon(self) -> None:
        """Run queued callbacks until there are none left."""
        while self.soon and not self.over:
            self.soon.popleft().fire()

    def run(self) -> None:
        """Run queued callbacks and disk jobs until there are none left. Timers do not fire."""
        while self.soon or self.disk_jobs:
            self.turn()
            if self.disk_jobs:
                self.work()

    def fire_due(self) -> None:
        while self.timers and self.timers[0][0] <= self.now() and not self.over:
            heapq.heappop(self.timers)[2].fire()
            self.run_soon()
