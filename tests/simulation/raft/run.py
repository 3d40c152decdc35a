"""Runs one seed of the Raft simulation."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from unittest.mock import patch

from tenure.cluster.raft import snapshots
from tests.simulation.raft.profiles import PROFILES
from tests.simulation.raft.world import Simulation
from tests.simulation.violation import Violation


def play(profile: str, seed: int, *, inside: bool = True) -> Counter[str]:
    world = Simulation(seed, replace(PROFILES[profile], inside=inside))
    started = world.now
    with patch.object(snapshots, "PIECE_BYTES", world.profile.piece_bytes):
        world.run()
    if world.checker.violations:
        raise Violation(": ".join(world.checker.violations[0]))
    counts = Counter(acknowledged=len(world.checker.acked), elections=world.checker.elections)
    counts["simulated seconds"] = round(world.now - started)
    return counts
