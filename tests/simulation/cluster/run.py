"""Run the simulation for one seed and check the result."""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest.mock import patch

from tenure.cluster.protocol.limits import EVENTS_KEPT_MAX_BYTES
from tenure.cluster.server.watches import events
from tenure.cluster.storage import Durability
from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.faults_power import PowerCuts
from tests.simulation.cluster.group_settings import applied_settings, drawn_settings
from tests.simulation.cluster.watchers import Watched
from tests.simulation.cluster.work import WORKS
from tests.simulation.cluster.world import World
from tests.simulation.history import recorder
from tests.simulation.history.checker import check
from tests.simulation.violation import Violation

logger = logging.getLogger(__name__)

PROFILES = (*WORKS, "watchers", "power-cuts")
TASKS_PER_WORKER = 3
WORK_ENDS_S = 60.0
"""Long enough for the longest wait plus the longest time that a client holds a lease."""


@dataclass(frozen=True)
class SimulationResult:
    """The result of one run. The same seed always gives the same result."""

    seed: int
    counts: Counter[str]
    fingerprint: str


def play(profile: str, seed: int) -> Counter[str]:
    history = None
    if logger.isEnabledFor(logging.INFO):
        history = Path(tempfile.gettempdir(), f"tenure-history-{profile}-{seed}.jsonl")
    if profile == "power-cuts":
        return run(seed, 12.0, history=history, injector=partial(PowerCuts, written_back=False)).counts
    if profile == "watchers":
        # In about half of the runs, the nodes keep so few events that watchers fall behind.
        with patch.object(events, "EVENTS_KEPT_MAX_BYTES", 4_000 if seed % 2 else EVENTS_KEPT_MAX_BYTES):
            return run(seed, 8.0, history=history, injector=Watched).counts
    return run(seed, history=history, work=profile).counts


def run(
    seed: int,
    seconds: float = 20.0,
    *,
    history: Path | None = None,
    durability: Durability = "fsync",
    injector: Callable[[World], Faults] = Faults,
    work: str = "all",
) -> SimulationResult:
    """Run the simulation for one seed.

    Args:
        history: where to save the clients' history if the run fails.
        injector: creates the fault injector. The default injects random faults.
        work: the client workload, a key of ``work.WORKS``.

    Raises:
        Violation: an invariant does not hold, or the system does not recover.
    """
    rng = random.Random(seed)
    settings = drawn_settings(rng)
    with applied_settings(settings), no_collection():
        world = World(rng, settings, durability=durability, work=work)
        try:
            world.loop.run_until_complete(_play(world, injector(world), seconds))
            world.raise_failure()
            violations = check(world.history.events)
            if violations:
                raise Violation("the history is invalid: " + "; ".join(violations[:5]))
            world.counts["simulated seconds"] = round(world.loop.time())
            return SimulationResult(seed, world.counts + world.observer.counts, world.observer.fingerprint())
        except Exception as failure:
            if history is not None:
                recorder.save(world.history.events, history)
                logger.info("to recheck the history: python -m tests.simulation.history %s", history)
            # Report the first violation, because it stops a node and later errors are only consequences.
            if world.failure is not None and failure is not world.failure:
                raise world.failure from failure
            raise
        finally:
            world.close()


@contextmanager
def no_collection() -> Iterator[None]:
    """Defer garbage collection until the end of the run.

    Collecting takes about a tenth of the run time, and one run creates little garbage. Deferring it also means that
    finalizers run at the same point every time a seed is run.
    """
    collects = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if collects:
            gc.enable()
            gc.collect()


async def _wait_for_clients(working: Sequence[asyncio.Future[None]]) -> None:
    """Check liveness: every pending call must return or raise."""
    done, late = await asyncio.wait(working, timeout=WORK_ENDS_S)
    for task in done:
        task.result()
    if late:
        raise Violation(f"{len(late)} clients are still waiting for a reply {WORK_ENDS_S:g} s after the last fault")


async def _play(world: World, faults: Faults, seconds: float) -> None:
    await world.begin()
    until = world.loop.time() + seconds
    working = [asyncio.ensure_future(worker.work(until)) for worker in world.workers for _ in range(TASKS_PER_WORKER)]
    try:
        await faults.run(until)
        await faults.repair()
        await _wait_for_clients(working)
        await world.catch_up()
        await world.check_liveness()
        await world.settle()
    finally:
        for task in working:
            task.cancel()
