"""Repeated simultaneous power cuts on all nodes while clients are working."""

from __future__ import annotations

import asyncio

from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.node import restarted
from tests.simulation.cluster.world import World


class PowerCuts(Faults):
    """Injects only power cuts, in which every node loses its unsynced data at the same moment.

    With ``written_back``, each kernel flushes its page cache up to a second before the cut, as real kernels do
    periodically.
    """

    def __init__(self, world: World, *, written_back: bool = False) -> None:
        super().__init__(world)
        self._written_back = written_back

    async def run(self, until: float) -> None:
        while self.world.loop.time() < until:
            # Some cuts come before a new Raft leader is elected, but most come while grants are in flight.
            await asyncio.sleep(self.rng.uniform(0.0, 2.0))
            if self._written_back:
                for node in self.world.nodes:
                    for disk in node.host.disks.values():
                        disk.write_back()
            await asyncio.sleep(self.rng.uniform(0.2, 1.0))
            self.world.raise_failure()
            self.count("power cut everywhere", self.world.leader())
            for node in self.world.nodes:
                node.crash(power=True)
            await asyncio.sleep(self.rng.uniform(0.0, 0.2))
            for node in self.world.nodes:
                await restarted(node)
