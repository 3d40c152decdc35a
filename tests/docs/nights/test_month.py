"""The printed nightly jobs live through an ordinary month. The service's own record decides who was served."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from tests.docs.nights.programs import PROGRAMS, Condition
from tests.docs.nights.world import HOUR, World

CUSTOMERS = 100
NIGHTS = 30
# A month with outages of an hour takes minutes of CPU time, and shares its core in the campaign.
CAMPAIGN = [pytest.mark.campaign, pytest.mark.timeout(1200)]


class Month:
    """The nights of one month. ``persons`` counts the runs that needed a decision, by the night's event."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.service = world.service
        self.service.dead = {world.random.randrange(CUSTOMERS)} if world.program.may_drop else set()
        self.alive = set(self.service.customers) - self.service.dead
        self.persons = Counter[str]()

    async def live(self, outage_s: float) -> None:
        nights: list[Callable[[], Awaitable[None]]] = [
            partial(self.outage, "refuses connections", outage_s),
            partial(self.outage, "is busy", 40),
            partial(self.outage, "is busy", outage_s),
            partial(self.outage, "hangs", outage_s),
            self.kill,
            self.deployment,
            self.recycling,
            self.long_weekend,
            self.bad_night,
        ]
        # The weekend takes three more nights.
        nights += [self.calm] * (NIGHTS - len(nights) - 3)
        self.world.random.shuffle(nights)
        for night in nights:
            self.service.served.clear()
            self.service.calls.clear()
            await night()

    async def _under_way(self) -> None:
        await self.world.until(lambda: self.service.served)

    async def _finish(self, event: str, *, repeats: int = 0) -> None:
        """Wait for the night's end, decide what needs a person, and check that everybody was served once."""
        world = self.world
        await world.until_idle()
        doubts = await world.runs("in_doubt")
        self.persons[event] += len(doubts) + len(await world.runs("failed"))
        if happened := [id for id in doubts if self.service.served[int(id.rpartition(":")[2])]]:
            await world.type(f"jobs resolve {world.program.child} {' '.join(happened)} --done --result null")
        if doubts:
            await world.type_printed("resolve", "--yes")
            await world.until_idle()
        assert set(self.service.served) == self.alive, event
        allowed = repeats if world.program.may_repeat else 0
        assert self.service.served.total() - len(self.alive) <= allowed, event

    async def calm(self) -> None:
        async with self.world.night():
            await self._finish("calm")
            shown = await self.world.type_printed("show")
        assert self.world.problems == []
        assert all(self.service.calls[customer] == 1 for customer in self.service.dead)
        counts = [("cancelled", "1"), ("done", "99")] if self.service.dead else [("done", "100")]
        assert re.findall(r"(\w+) +(\d+) +'tenure jobs list", shown) == counts

    async def outage(self, condition: Condition, seconds: float) -> None:
        async with self.world.night(workers=1):
            await self._under_way()
            self.service.condition = condition
            await asyncio.sleep(seconds)
            self.service.condition = "works"
            await self._finish(f"the service {condition}")

    async def kill(self) -> None:
        async with self.world.night():
            await self._under_way()
            self.world.kill_worker()
            self.world.start_worker()
            await self._finish("kill", repeats=16)

    async def deployment(self) -> None:
        async with self.world.night():
            for _ in range(3):
                self.world.start_worker()
                await self.world.stop_worker()
            await self._finish("deployment")

    async def recycling(self) -> None:
        async with self.world.night(workers=1):
            for _ in range(5):
                await asyncio.sleep(0.3)
                await self.world.stop_worker()
                self.world.start_worker()
            await self._finish("recycling")

    async def long_weekend(self) -> None:
        async with self.world.night(workers=1):
            await self._under_way()
            await self.world.type_printed("pause")
        assert len(self.service.served) < len(self.alive)
        for _ in range(2):
            async with self.world.night():
                await asyncio.sleep(300)
        async with self.world.night():
            await asyncio.sleep(300)
            await self.world.type_printed("resume")
            await self._finish("weekend")
            await self.world.type_printed("dismiss")

    async def bad_night(self) -> None:
        world = self.world
        async with world.night(workers=1):
            await self._under_way()
            await world.type_printed("pause")
            await asyncio.sleep(1)
            called = self.service.calls.total()
            await world.type_printed("cancel", "--yes")
            await world.type_printed("resume")
            await world.until_idle()
            assert self.service.calls.total() == called < CUSTOMERS
            self.service.served.clear()
            await world.type(f"jobs run {world.program.parent} --yes")
            if world.program.has_daily_ids:
                await world.until_idle()
                assert not self.service.served
                assert f"Nothing was submitted for {CUSTOMERS} ids" in await world.type_printed("show")
            else:
                await self._finish("extra run")


@pytest.mark.shows("Q18", "Q19", "Q21")
@pytest.mark.parametrize(
    ("name", "seed", "outage_s"),
    [
        ("reports", 0, 60.0),
        *(pytest.param(name, seed, HOUR, marks=CAMPAIGN) for name in PROGRAMS for seed in (1, 2)),
    ],
)
def test_month_serves_everybody_once_and_pages_nobody(name: str, seed: int, outage_s: float) -> None:
    world = World(PROGRAMS[name], CUSTOMERS, seed)
    month = Month(world)
    world.run(month.live(outage_s))
    assert not world.pages
    # A step that must not be repeated needs a person only after a call with an unknown outcome.
    unknown_outcomes = {"kill", "the service hangs", *(["the service is busy"] if name == "letters" else [])}
    assert set(+month.persons) <= (set() if world.program.may_repeat else unknown_outcomes)
