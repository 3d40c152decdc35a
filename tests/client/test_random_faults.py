"""Many clients with different clocks, and random faults: no two of them ever believe that they hold the same name.

Repeat a failing seed with ``pytest -k 'random_faults and [SEED]'``.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field

import pytest

from tenure.cluster.client import AsyncLease, Coordinator
from tenure.cluster.client.client import Client
from tenure.cluster.errors import CoordinationError, Indeterminate, Unavailable
from tenure.cluster.protocol.codes import Op, Outcome
from tenure.cluster.protocol.limits import CLOCK_DRIFT
from tests.client.fake_cluster import Fate, Request
from tests.client.support import World, counts, story
from tests.lab.host import Host

NAMES = ("a", "b")
CLIENTS = 6
STORM_S = 30.0


@dataclass
class Ledger:
    """What each client believes, and what happened."""

    held: dict[str, list[AsyncLease]] = field(default_factory=dict)
    tokens: dict[str, list[int]] = field(default_factory=dict)
    grants: int = 0
    losses: int = 0
    errors: int = 0

    def granted(self, lease: AsyncLease) -> None:
        others = [other for other in self.held.get(lease.name, ()) if other.confidence != "lost"]
        assert lease.confidence == "lost" or not others, f"{others} still believes when {lease} is granted"
        self.held.setdefault(lease.name, []).append(lease)
        self.tokens.setdefault(lease.name, []).append(lease.token)
        self.grants += 1

    def ended(self, lease: AsyncLease) -> None:
        self.held[lease.name].remove(lease)


async def contend(world: World, client: Coordinator, rng: random.Random, ledger: Ledger, until: float) -> None:
    """One worker: wait for the name, hold it for a while, release it. Sometimes give up."""
    while world.now < until:
        name = rng.choice(NAMES)
        try:
            lease = await asyncio.wait_for(
                client.aio.acquire(
                    name,
                    lease_time=rng.choice([0.5, 1.0, 3.0]),
                    wait_time=rng.choice([0.0, 0.5, 4.0]),
                    auto_extend=rng.random() < 0.5,
                    timeout=2.0,
                ),
                rng.choice([0.05, 1.0, 10.0]),
            )
        except (asyncio.TimeoutError, Unavailable, Indeterminate):
            ledger.errors += 1
            continue
        if lease is None:
            await world.advance(rng.uniform(0, 0.1))
            continue
        ledger.granted(lease)
        work_ends = world.now + rng.choice([0.0, 0.3, 2.0])
        while world.now < work_ends and lease.confidence != "lost":
            if rng.random() < 0.05:
                await lease.extend(rng.choice([0.5, 2.0]))
            await world.advance(0.02)
        ledger.losses += lease.lost.is_set()
        ledger.ended(lease)
        try:
            await lease.release(Outcome.COMPLETED)
        except CoordinationError:
            ledger.errors += 1


async def storm(world: World, hosts: list[Host], rng: random.Random, until: float) -> None:
    """One fault after another, and none at the end."""
    cluster = world.cluster

    def weather(request: Request) -> Fate | None:
        dice = rng.random()
        if request.code == Op.WAIT:
            return Fate(late_s=rng.expovariate(1 / 0.3)) if dice < 0.4 else None
        if dice > 0.12:
            return None
        if dice < 0.02:
            return Fate(replied=False, severed=True)
        if dice < 0.04:
            return Fate(applied=False, replied=False, severed=True)
        return Fate(late_s=rng.expovariate(1 / 0.3))

    cluster.rules.append(weather)
    while world.now < until:
        await world.advance(rng.uniform(0.1, 1.5))
        fault = rng.randrange(7)
        if fault == 0 and cluster.conns:
            rng.choice(cluster.conns).sever()
        elif fault == 1:
            cluster.up.update(cluster.addresses)
            cluster.kill(rng.choice(cluster.addresses))
        elif fault == 2:
            cluster.silent = {rng.choice(cluster.addresses)} if rng.random() < 0.5 else set()
        elif fault == 3:
            rng.choice(hosts).jump(rng.uniform(0, 2))
        elif fault == 5:
            # The push to the holder is lost.
            cluster.apply([int(Op.REVOKE), rng.choice(NAMES).encode(), None, False])
        if fault == 4 or not cluster.leader:
            await world.advance(rng.uniform(0, 1.0))
            cluster.lead(rng.choice(sorted(cluster.up)), push=rng.random() < 0.8)
    cluster.rules.remove(weather)
    cluster.silent = set()
    cluster.up.update(cluster.addresses)
    cluster.lead(cluster.addresses[0])


async def weather_report(world: World, seed: int) -> Ledger:
    rng = random.Random(seed)
    ledger = Ledger()
    hosts = [world.host(f"c{n}") for n in range(CLIENTS)]
    for host in hosts:
        host.drift(1 + rng.uniform(-0.4, 0.4) * CLOCK_DRIFT)
    clients = [Coordinator(Client(world.cluster.connector(), env=host.env(), node_id=host.name)) for host in hosts]
    until = world.now + STORM_S
    workers = [contend(world, client, rng, ledger, until) for client in clients for _ in range(2)]
    await asyncio.gather(storm(world, hosts, rng, until), *workers)
    for tokens in ledger.tokens.values():
        assert tokens == sorted(set(tokens)), "tokens that were seen one after the other must rise"
    # After the faults, nothing is left in the clients or in the cluster.
    await world.until(lambda: not any(counts(client) for client in clients), within_s=30)
    for client in clients:
        await client.aio.close(limit=0)
    await world.until(lambda: not any(world.cluster.table.rows(name.encode(), world.cluster.stamp()) for name in NAMES))
    return ledger


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.shows("I8")
def test_no_two_clients_believe_in_one_lease(seed: int) -> None:
    ledger = story(lambda world: weather_report(world, seed), seed=seed)
    assert ledger.grants > 15


@pytest.mark.parametrize("seed", range(3, 27))
@pytest.mark.shows("I8")
def test_no_two_clients_believe_in_one_lease_with_more_seeds(seed: int) -> None:
    story(lambda world: weather_report(world, seed), seed=seed)
