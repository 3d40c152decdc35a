"""Runs one seed of the simulation of managed groups."""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from tenure.cluster.platform import machine
from tests.simulation.cluster.group_settings import GroupSettings, applied_settings
from tests.simulation.cluster.run import no_collection
from tests.simulation.group import faults, forming, operations, planned, platform, recovery, recycling, succession
from tests.simulation.group.world import World

PROFILES = {
    "platform": platform.random_operations,
    "platform-recycled": recycling.random_operations,
    "planned": planned.planned_operations,
    "forming": forming.disorderly_start,
    "founding": forming.interrupted_start,
    "split": forming.misleading_discovery,
    "forming-many": forming.as_if_many(forming.disorderly_start),
    "founding-many": forming.as_if_many(forming.interrupted_start),
    "split-many": forming.as_if_many(forming.misleading_discovery),
    "faults": faults.random_faults,
    "replacement": operations.replacement,
    "replacement-recycled": recycling.dead_voter,
    "false-alarm": operations.false_alarm,
    "rollout": operations.rollout,
    "scale-in": operations.scale_in,
    "drain": operations.drain,
    "resize": operations.resize,
    "reboot": operations.reboot,
    "recovery": recovery.lost_majority,
    "partitioned-recovery": recovery.partitioned_survivors,
    **succession.PROFILES,
}


Sequence = Callable[[World], Awaitable[None]]


def play(profile: str, seed: int) -> Counter[str]:
    return play_sequence(PROFILES[profile], seed)


def play_sequence(sequence: Sequence, seed: int) -> Counter[str]:
    with simulated(random.Random(seed)) as world:
        world.loop.run_until_complete(sequence(world))
        world.counts["simulated seconds"] = round(world.loop.time())
        return world.counts


def play_interrupted(winner: bool, call: int = 0) -> list[str]:
    """Play the same recovery each time. See ``succession.interrupted``."""
    with simulated(random.Random(0)) as world:
        return world.loop.run_until_complete(succession.interrupted(world, winner, call))


@contextmanager
def simulated(rng: random.Random) -> Iterator[World]:
    # With a short log, a new voter catches up from a snapshot.
    compact_bytes = rng.choice([1_500, 64 << 20])
    settings = GroupSettings(compact_bytes=compact_bytes, tail_bytes=compact_bytes // 8, segment_bytes=8 << 10)
    with ExitStack() as stack:
        for context in (applied_settings(settings), no_collection(), patch.object(machine, "describe", dict)):
            stack.enter_context(context)
        world = World(rng)
        stack.callback(world.close)
        for handler in logging.getLogger().handlers:
            stack.enter_context(patch.object(handler, "formatter", _Timed(world)))
        yield world


class _Timed(logging.Formatter):
    """Starts each line of the log with the simulated time."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._clock = world.loop.time

    def format(self, record: logging.LogRecord) -> str:
        return f"{self._clock():.3f} {super().format(record)}"
