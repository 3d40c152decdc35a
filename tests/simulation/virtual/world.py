"""The simulated world: a loop in virtual time, a network, and the machines on it."""

from __future__ import annotations

import random

from tests.simulation.virtual.host import Host
from tests.simulation.virtual.loop import VirtualLoop
from tests.simulation.virtual.network import Network


class SimWorld:
    """A simulated world. All randomness comes from ``rng``, so the same seed gives the same run."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.loop = VirtualLoop()
        self.network = Network(self.loop, random.Random(rng.random()))

    def host(self, name: str) -> Host:
        """Create a machine in this world."""
        return Host(name, self.loop, self.network, self.rng.getrandbits(64))
