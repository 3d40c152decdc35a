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
    return 3 / lease_time + {"raft": 0.5, "postgresql": 1.5, "redis": 1.3}[backend]


def held_leases(backend: str, count: int, lease_time: float) -> float:
    """Requests per second that renew the leases of one process. On Raft, one renewal covers them all."""
    return (1 if backend == "raft" else count) * 3 / lease_time


def acquire_and_release(backend: str) -> float:
    return 2


def run(steps: int) -> float:
    """The submission, ``take``, the claim, the completion and the steps, and two for the job's history.

    Each step has a lasting key, so its result shares the next write.
    On a store, the submitter also checks that a worker has reacted. Frequent runs share that and the history.
    """
    return 6 + steps


def item(steps: int) -> float:
    """The claim, the completion and the steps, and up to one for the progress of the loop."""
    return 3 + steps


def namespace(backend: str, workers: int, runs_per_s: float, steps: int = 1, lease_time: float = 10) -> Load:
    """Each run is read once and wakes one worker. The other rows are read to notice the deaths of workers."""
    requests = workers * idle_worker(backend, lease_time) + runs_per_s * run(steps)
    return Load(requests, runs_per_s + 0.3 * workers, runs_per_s)
