"""A workload in which clients register as candidates and hold the lease when they are elected."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from tenure.core.candidates import CandidateInfo
from tenure.core.values import Outcome
from tenure.runtime.errors import CoordinationError, Indeterminate
from tenure.strategic.strategies import FifoStrategy, RandomStrategy, RankedStrategy, Strategy
from tests.simulation.cluster.kinds import Work

if TYPE_CHECKING:
    from tests.simulation.cluster.worker import Worker

OFFICE = "office"
TIMEOUT_S = 2.0
STRATEGIES: tuple[Strategy, ...] = (FifoStrategy(), RankedStrategy(), RandomStrategy())


async def elected(worker: Worker, arguments: dict[str, Any]) -> Any:
    """Return the lease, or None. Losing is recorded as a failure, because it does not imply that the lease is held."""
    history = worker.world.history
    about = {"max_leaders": 1, "wait": arguments["wait_time"], "lease": arguments["lease_time"]}
    number = history.call(worker.name, "acquire", [OFFICE], **about)
    strategy = worker.rng.choice(STRATEGIES)
    try:
        lease = await worker.coordinator.aio.acquire_elected(OFFICE, strategy, **arguments)
    except CoordinationError as error:
        history.returned(number, "unknown" if isinstance(error, Indeterminate) else "fail")
        raise
    worker.world.counts["not elected" if lease is None else "elected"] += 1
    if lease is None:
        history.returned(number, "fail")
    else:
        history.returned(number, "ok", grants=[[lease.name, lease.slot, lease.token]])
    return lease


async def stand(worker: Worker) -> None:
    """Register as a candidate and try to get elected. Then release with a random outcome, possibly after expiry."""
    rng = worker.rng
    info = CandidateInfo(worker.name, rank=rng.randrange(3))
    await worker.coordinator.aio.register_candidate(OFFICE, info, rng.choice([0.3, 2.0, 20.0]), timeout=TIMEOUT_S)
    lease_s = rng.choice([0.3, 0.8, 2.0])
    arguments: dict[str, Any] = {
        "lease_time": lease_s,
        "wait_time": rng.choice([0.0, 0.5, 2.0]),
        "claim_timeout": rng.choice([0.0, 0.2, 0.5]),
        "timeout": TIMEOUT_S,
    }
    lease = await elected(worker, arguments)
    if lease is None:
        return
    worker.world.observer.acknowledged(lease.name, lease.token)
    await asyncio.sleep(rng.expovariate(2 / lease_s))
    await worker.host.awake()
    worker.check_lease(lease)
    history = worker.world.history
    number = history.call(worker.name, "release", [OFFICE], token=lease.token, min_lease=False)
    try:
        freed = await lease.release(rng.choice(list(Outcome)))
    except CoordinationError as error:
        history.returned(number, "unknown" if isinstance(error, Indeterminate) else "fail")
        raise
    history.returned(number, "ok" if freed else "no")


async def list_candidates(worker: Worker) -> None:
    await worker.coordinator.aio.candidates(OFFICE, timeout=TIMEOUT_S)


WORK: tuple[Work, ...] = (Work("stand for a name", 0.05, stand), Work("look at candidates", 0.01, list_candidates))
