"""Measure what a Python application gets: a trivial function under a lock, using each system's client library.

    python -m bench.peers.users SYSTEM ADDRESS threads|tasks CALLERS SECONDS

Each thread or task uses its own lock name, so there is no contention.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

import tenure
from bench.peers import install
from bench.peers.locks import Terms, connect, is_tenure, locks_of, secret_of

LEASE_S = 60
WARM_UP_S = 0.4
# At its defaults, PySyncObj grants too few locks to be counted in a shorter time.
SLOW_SECONDS = 4.0
# A lease from ``Coordinator.acquire``, to show what ``Lock`` adds to it.
BARE = "tenure-secret/acquire"
# As with tenure, the threads of a process share one of these clients. With the others, each thread has its own.
SHARED = ("pysyncobj", "pysyncobj-tuned", "etcd", "etcd/service")
# The name includes the process id, because an earlier measurement may have left a lock behind.
NAME = f"job-{os.getpid()}"


def work() -> int:
    return 1


async def work_async() -> int:
    return 1


def blocking(system: str, address: str, callers: int) -> Callable[[int], int | None]:
    """Return a function that runs the work once under the lock with the given number."""
    if is_tenure(system):
        coordinator = connect(system, address)

        def run_with_lock(caller: int) -> int:
            with tenure.Lock(coordinator, f"{NAME}-{caller}"):
                return work()

        def run_with_lease(caller: int) -> int:
            lease = coordinator.acquire(f"{NAME}-{caller}", lease_time=LEASE_S)
            assert lease is not None
            with lease:
                return work()

        return run_with_lease if system == BARE else run_with_lock
    clients = 1 if system in SHARED else callers
    locks = [locks_of(system, address, Terms(LEASE_S)) for _ in range(clients)]

    def run(caller: int) -> int:
        with locks[caller % clients](f"{NAME}-{caller}"):
            return work()

    return run


async def awaitable(system: str, address: str) -> Callable[[int], Awaitable[int | None]]:
    """Like ``blocking``, but for asyncio."""
    host, port = address.split(":")
    lock: Callable[[int], Any]
    if is_tenure(system):
        coordinator = await tenure.aio.connect(address, secret=secret_of(system))
        lock = lambda caller: tenure.aio.Lock(coordinator, f"{NAME}-{caller}")  # noqa: E731
    elif system == "redis":
        import redis.asyncio

        server = redis.asyncio.Redis(host=host, port=int(port))
        lock = lambda caller: server.lock(f"{NAME}-{caller}", timeout=LEASE_S)  # noqa: E731
    else:
        from bench.peers.with_etcd import uncontended_locks

        locks = await uncontended_locks(address, LEASE_S)
        lock = lambda caller: locks(f"{NAME}-{caller}")  # noqa: E731

    async def run(caller: int) -> int:
        async with lock(caller):
            return await work_async()

    return run


class Clock:
    """Counts the runs between the end of the warm-up and the end of the measurement."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._begin = time.perf_counter() + WARM_UP_S
        self._took: list[float] = []
        self._cpu_before = 0.0

    def running(self) -> bool:
        return time.perf_counter() < self._begin + self._seconds

    def count(self, begun: float, result: int | None) -> None:
        if result != 1:
            raise RuntimeError("a free lock was not granted")
        if begun >= self._begin:
            self._took.append(time.perf_counter() - begun)
        else:
            self._cpu_before = time.process_time()

    def figures(self) -> dict[str, float]:
        return {
            "per_s": len(self._took) / self._seconds,
            "p50_us": median(self._took) * 1e6,
            "cpu_us": (time.process_time() - self._cpu_before) / len(self._took) * 1e6,
        }


def in_threads(run: Callable[[int], int | None], callers: int, seconds: float) -> dict[str, float]:
    clock = Clock(seconds)

    def loop(caller: int) -> None:
        while clock.running():
            clock.count(time.perf_counter(), run(caller))

    with ThreadPoolExecutor(callers) as pool:
        # Reading the results raises the error of a lock that was not granted.
        list(pool.map(loop, range(callers)))
    return clock.figures()


async def in_tasks(system: str, address: str, callers: int, seconds: float) -> dict[str, float]:
    run = await awaitable(system, address)
    clock = Clock(seconds)

    async def loop(caller: int) -> None:
        while clock.running():
            clock.count(time.perf_counter(), await run(caller))

    await asyncio.gather(*map(loop, range(callers)))
    return clock.figures()


def main(system: str, address: str, kind: str, callers: int, seconds: float) -> None:
    install.libraries(modules=())
    if kind == "threads":
        run = blocking(system, address, callers)
        # The first lock may take longer than the warm-up.
        run(0)
        figures = in_threads(run, callers, max(seconds, SLOW_SECONDS) if system == "pysyncobj" else seconds)
    else:
        import uvloop

        figures = uvloop.run(in_tasks(system, address, callers, seconds))
    json.dump(figures, sys.stdout)
    sys.stdout.flush()
    # Exit immediately, without waiting for the client libraries' threads.
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]), float(sys.argv[5]))
