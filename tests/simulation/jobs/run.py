"""Runs one seed of the job simulation."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from functools import partial

from tests.simulation.jobs.transactions import JOBS, TransactionWorld
from tests.simulation.jobs.world import WORLDS, World
from tests.simulation.violation import raise_violations

logger = logging.getLogger(__name__)


def _with_transactions(seed: int) -> World:
    backend, fault = WORLDS[seed % len(WORLDS)]
    return TransactionWorld(backend, fault, seed, list(JOBS)[seed // len(WORLDS) % len(JOBS)])


PROFILES: dict[str, Callable[[int], World]] = {
    f"{backend} {fault}".replace("'s", "").replace(" ", "-"): partial(World, backend, fault)
    for backend, fault in WORLDS
}
PROFILES["transactions"] = _with_transactions


def run(world: World) -> Counter[str]:
    found = world.run()
    logger.info("jobs=%s faults=%s\n%s", list(world.application.specs), world.common, "\n".join(world.timeline.trace))
    raise_violations(found.unsafe, found.stuck + found.hidden)
    return Counter(submitted=len(world.submitted), ended=len(found.ended))


def play(profile: str, seed: int) -> Counter[str]:
    return run(PROFILES[profile](seed))
