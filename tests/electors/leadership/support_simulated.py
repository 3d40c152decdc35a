"""Leaders in simulated time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure.health.elections import check_elections
from tests.electors.leadership.support import NAME
from tests.simulation.elections.world import Machines


class Service(Machines):
    """Leaders that note their node id at the beginning of each term."""

    def __init__(self) -> None:
        super().__init__(seed=0, on_store=False)
        self.terms: list[str] = []
        self._operator, self.coordinator = self.connect("operator")

    def start(self, node_id: str, hangs: Callable[[], bool] = lambda: False, **options: Any) -> None:
        process, coordinator = self.connect(node_id)

        @tenure.aio.leader(coordinator, NAME, **options)
        async def lead() -> None:
            self.terms.append(node_id)
            while True:
                tenure.heartbeat()
                await asyncio.sleep(3600 if hangs() else 5)

        process.call_soon(lead.start)
        self.wait(1)

    def do(self, work: Any) -> None:
        self.complete(self._operator.spawn(work))

    def wait(self, seconds: float) -> None:
        self.do(asyncio.sleep(seconds))

    def problems(self) -> list[str]:
        return [each.kind for each in self.complete(self._operator.spawn(check_elections(self.coordinator)))]

    def kill_leader(self) -> None:
        next(each for each in self.processes if each.name == self.terms[-1]).kill()


@pytest.fixture
def service() -> Iterator[Service]:
    service = Service()
    yield service
    crashes = service.timeline.crashes[:]
    service.close()
    assert not crashes
