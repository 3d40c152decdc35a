"""Runs one seed of the store simulation."""

from __future__ import annotations

import io
import logging
from collections import Counter
from unittest.mock import patch

from tests.simulation.stores.world import FAULTS, World
from tests.simulation.violation import Violation, raise_violations

logger = logging.getLogger(__name__)

PROFILES = {fault.replace("'s", "").replace(" ", "-"): fault for fault in FAULTS}


def play(profile: str, seed: int) -> Counter[str]:
    world = World(seed, PROFILES[profile])
    errors = logging.StreamHandler(io.StringIO())
    errors.setLevel(logging.ERROR)
    with patch.object(logging.getLogger("tenure"), "handlers", [errors]):
        unsafe = world.run()
    for event in world.history.events:
        logger.info("%s", event)
    if logged := errors.stream.getvalue():
        raise Violation(f"an error was logged: {logged}")
    raise_violations(unsafe, world.liveness_violations)
    return Counter(grants=len(world.delivered_at))
