"""The cost formulas. A request is one call to the backend, counted before batching."""

from __future__ import annotations

from typing import Final, NamedTuple

BACKENDS: Final = {"raft": "Raft", "postgresql": "PostgreSQL", "redis": "Redis"}
DAY_S: Final = 24 * 3600


class Load(NamedTuple):
    """What one namespace asks of its backend in each second."""

    requests: float
    rows: float
    notifications: float


def idle_worker(backend: str, lease_time: float) -> float:
    """Requests per second: the renewals of the worker's lease, and its polls."""
    return 3 / lease_time + {"raft": 0.45, "postgresql": 1.5, "redis": 1.3}[backend]


def held_leases(backend: str, count: int, lease_time: float) -> float:
    """Requests per second that renew the leases of one process. On Raft, one renewal covers them all."""
    return (1 if backend == "raft" else count) * 3 / lease_time


def acquire_and_release(backend: str) -> float:
    return 2


def run(backend: str, steps: int, workers: int) -> float:
    """Requests for one run, from its submission until it has finished.

    Up to four other workers poll the queue shortly afterwards, in case the first one did not pick the run up.
    """
    return (10 if backend == "raft" else 9) + 2 * steps + min(workers - 1, 4)


def item(backend: str, steps: int) -> float:
    return 2 * steps


def namespace(backend: str, workers: int, runs_per_s: float, steps: int = 1, lease_time: float = 10) -> Load:
    """Every worker lists all workers and their leases about every 20 s, and is notified of every run."""
    requests = workers * idle_worker(backend, lease_time) + runs_per_s * run(backend, steps, workers)
    return Load(requests, workers**2 / 10, workers * runs_per_s)


def rows_per_worker_change(workers: int) -> float:
    """When a worker starts, all workers list the workers and their leases again."""
    return 2 * workers**2
