"""Cluster time never runs faster than real time, under random leader changes and replication lag."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from tenure.cluster.server.cluster_time import ClusterClock


class EarlyBaseClock(ClusterClock):
    """An unsafe clock that sets its base on election, before the batches that precede its epoch entry are applied."""

    def elected(self) -> None:
        self._early = (self._last_ms, self._last_at)

    def begin(self) -> None:
        super().begin()
        self._base_ms, self._base_at = self._early


class RebasingClock(ClusterClock):
    """A safe but slow clock that resets its base on every batch, and so loses the commit latency each time."""

    def applied(self, time_ms: int) -> None:
        super().applied(time_ms)
        self._base_ms, self._base_at = self._last_ms, self._last_at


@dataclass
class World:
    """A log, the nodes that apply it, and real time in seconds."""

    clock_type: type[ClusterClock]
    rng: random.Random
    now: float = 100.0
    time_ms: int = 0
    log: list[tuple[str, int]] = field(default_factory=list)
    stamped: list[tuple[float, int]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.clocks = [self.clock_type(lambda: self.now) for _ in range(3)]
        self.done = [0, 0, 0]

    def catch_up(self, node: int, upto: int) -> None:
        while self.done[node] < upto:
            kind, time_ms = self.log[self.done[node]]
            if kind == "batch":
                self.clocks[node].applied(time_ms)
            self.done[node] += 1

    def step_time(self) -> None:
        self.now += self.rng.expovariate(1 / self.rng.choice([0.0005, 0.01, 0.3, 2.0]))
        for node in range(3):
            if self.rng.random() < 0.5:
                self.catch_up(node, self.rng.randint(self.done[node], len(self.log)))

    def elect(self, node: int) -> None:
        cluster_clock = self.clocks[node]
        if isinstance(cluster_clock, EarlyBaseClock):
            cluster_clock.elected()
        self.log.append(("epoch", self.time_ms))
        self.now += self.rng.expovariate(1 / 0.05)
        self.catch_up(node, len(self.log))
        cluster_clock.begin()

    def batch(self, leader: int) -> None:
        stamp = self.clocks[leader].stamp()
        self.time_ms = max(self.time_ms, stamp)
        self.stamped.append((self.now, self.time_ms))
        self.log.append(("batch", self.time_ms))
        self.now += self.rng.expovariate(1 / 0.002)
        self.catch_up(leader, len(self.log))


def play(seed: int, clock_type: type[ClusterClock]) -> World:
    world = World(clock_type, random.Random(seed))
    leader: int | None = None
    for _ in range(300):
        world.step_time()
        if leader is None or world.rng.random() < 0.05:
            if leader is not None:
                world.clocks[leader].end()
            leader = world.rng.randrange(3)
            world.elect(leader)
        else:
            world.batch(leader)
    return world


def worst_gain_ms(world: World) -> float:
    """Return the most that cluster time gained on real time between any two batches, in milliseconds."""
    worst, lowest = 0.0, None
    for real_s, time_ms in world.stamped:
        ahead = time_ms - real_s * 1000
        if lowest is not None:
            worst = max(worst, ahead - lowest)
        lowest = ahead if lowest is None else min(lowest, ahead)
    return worst


@pytest.mark.parametrize("seed", range(150))
@pytest.mark.shows("I3", "I8")
def test_cluster_time_never_outruns_real_time(seed: int) -> None:
    world = play(seed, ClusterClock)
    assert worst_gain_ms(world) <= 1.0
    times = [time_ms for _, time_ms in world.stamped]
    assert times == sorted(times)


def test_clock_that_sets_base_too_early_is_detected() -> None:
    assert any(worst_gain_ms(play(seed, EarlyBaseClock)) > 1.0 for seed in range(150))


def test_clock_that_resets_base_on_every_batch_runs_slow() -> None:
    def pace(clock_type: type[ClusterClock], seed: int) -> float:
        stamped = play(seed, clock_type).stamped
        return (stamped[-1][1] - stamped[0][1]) / ((stamped[-1][0] - stamped[0][0]) * 1000)

    assert sum(pace(ClusterClock, seed) for seed in range(20)) > sum(pace(RebasingClock, seed) for seed in range(20))


@pytest.mark.shows("B4")
def test_consecutive_elections_do_not_stop_cluster_time() -> None:
    world = World(ClusterClock, random.Random(1))
    world.elect(0)
    world.batch(0)
    before = world.time_ms
    for node in (1, 2, 0, 1):
        world.catch_up(node, len(world.log))
        started = world.now
        world.elect(node)
        world.now += 1.0
        assert started < world.now
    world.batch(1)
    assert world.time_ms - before >= 4000
