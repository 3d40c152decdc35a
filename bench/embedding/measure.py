"""Measure one setup: idle, under load, and while one replica's own code keeps the GIL."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import mean, median, quantiles
from typing import NamedTuple

from bench.embedding.replicas import Replica, leader_first, running
from bench.peers.page import Figures

WARM_UP_S = 0.5
# A replica with a CPU-bound thread cannot serve many requests.
DISTURBED_RATE = 30
# This is as long as the default election timeout, so it rarely causes an election.
GIL_HELD_S = 1


class Sample(NamedTuple):
    replica: Replica
    kind: str
    took_us: float


def request(replica: Replica, kind: str, number: int, due: float) -> Sample:
    """Time a lock inside the replica. Time a page from when it was due, so that waiting in any queue counts."""
    if kind == "lock":
        took_s = float(replica.get(f"/order/{number}"))
    else:
        replica.get("/catalog")
        took_s = time.perf_counter() - due
    return Sample(replica, kind, took_s * 1e6)


def offer(replicas: Sequence[Replica], kinds: Sequence[str], rate: int, seconds: float, seed: int) -> list[Sample]:
    """Send requests at random times that depend only on the seed, and not on how fast the replicas respond."""
    draw, began = random.Random(seed), time.perf_counter()
    targets = [(replica, kind) for replica in replicas for kind in kinds]
    times = sorted(began + draw.uniform(0, seconds) for _ in range(round(rate * seconds)))
    with ThreadPoolExecutor(len(times)) as pool:
        pending = []
        for number, due in enumerate(times):
            time.sleep(max(0, due - time.perf_counter()))
            pending.append(pool.submit(request, *targets[number % len(targets)], number, due))
    return [each.result() for each in pending]


class CpuMeter:
    def __init__(self, replicas: Sequence[Replica]) -> None:
        self._before = {replica: replica.cpu_s() for replica in replicas}
        self._began = time.perf_counter()

    def percent(self) -> float:
        """The share of one core that the average replica has used since this meter was created."""
        used_s = mean(replica.cpu_s() - before for replica, before in self._before.items())
        return 100 * used_s / (time.perf_counter() - self._began)


def under_load(replicas: Sequence[Replica], rate: int, seconds: float, seed: int) -> Figures:
    meter = CpuMeter(replicas)
    samples = offer(replicas, ["page", "lock"], rate, seconds, seed)
    figures = {"busy_cpu": meter.percent()}
    for kind in ("page", "lock"):
        took = [sample.took_us for sample in samples if sample.kind == kind]
        figures[f"{kind}_p50"] = median(took)
        figures[f"{kind}_p99"] = quantiles(took, n=100, method="inclusive")[-1]
    return figures


def locks_during(path: str, replicas: Sequence[Replica], seconds: float, seed: int) -> tuple[list[float], list[float]]:
    """Return the times of locks on the first replica and on the others, while the first one serves ``path``."""
    with ThreadPoolExecutor() as pool:
        disturbance = pool.submit(replicas[0].get, path)
        samples = offer(replicas, ["lock"], DISTURBED_RATE, seconds, seed)
        disturbance.result()
    own = [sample.took_us for sample in samples if sample.replica is replicas[0]]
    others = [sample.took_us for sample in samples if sample.replica is not replicas[0]]
    return own, others


def measure(setup: str, redis_address: str, rate: int, seconds: float, seed: int) -> Figures:
    with running(setup, redis_address) as started:
        replicas = leader_first(setup, started)
        offer(replicas, ["page", "lock"], rate, WARM_UP_S, seed)
        figures = under_load(replicas, rate, seconds, seed)
        figures["memory"] = mean(replica.memory_mib() for replica in replicas)
        figures["imports"] = median(replica.import_ms() for replica in replicas)

        brief_s = seconds / 3
        meter = CpuMeter(replicas)
        time.sleep(brief_s)
        figures["idle_cpu"] = meter.percent()

        if setup != "none":
            own, others = locks_during(f"/compute/{brief_s}", leader_first(setup, replicas), brief_s, seed)
            figures["compute_own"], figures["compute_others"] = median(own), median(others)
            _, others = locks_during(f"/hold-gil/{GIL_HELD_S}", leader_first(setup, replicas), GIL_HELD_S, seed)
            figures["gil_others"] = max(others)
    return figures
