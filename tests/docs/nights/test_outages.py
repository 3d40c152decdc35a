"""What the circuit breaker and a limit for each tenant do to a long list, on real workers in simulated time."""

from __future__ import annotations

import asyncio
import itertools
import re

import pytest

from tests.docs.nights.programs import PAGE, PROGRAMS, REPORTS
from tests.docs.nights.world import World
from tests.support.project_files import read

LETTERS = PROGRAMS["letters"]


@pytest.mark.shows("Q13", "Q14")
@pytest.mark.parametrize(
    ("customers", "workers", "doubts_max"),
    [
        (400, 3, 200),
        pytest.param(5000, 3, 200, marks=pytest.mark.campaign),
        pytest.param(5000, 20, 20 * 55, marks=pytest.mark.campaign),
    ],
)
def test_ten_minutes_of_503_leave_few_runs_in_doubt(customers: int, workers: int, doubts_max: int) -> None:
    world = World(LETTERS, customers)
    service = world.service

    async def story() -> None:
        async with world.night(workers):
            await world.until(lambda: len(service.served) >= 100)
            service.condition = "is busy"
            await asyncio.sleep(50)
            await world.check_health()
            (problem,) = world.problems
            assert problem.kind == "in_doubt"
            assert f"slowed down on {workers} workers" in problem.message
            await asyncio.sleep(550)
            service.condition = "works"
            await world.until_idle()
            doubts = await world.runs("in_doubt")
            assert 0 < len(doubts) <= doubts_max
            assert len(service.served) == customers - len(doubts)
            await world.type_printed("resolve", "--yes")
            await world.until_idle()

    world.run(story())
    assert (service.served, world.problems, world.pages) == (dict.fromkeys(range(customers), 1), [], {})


@pytest.mark.shows("Q14")
def test_printed_commands_finish_a_night_that_was_paused_in_an_outage() -> None:
    world = World(LETTERS, 150)

    async def story() -> None:
        async with world.night():
            world.service.condition = "is busy"
            await asyncio.sleep(5)
            await world.type_printed("pause")
            await asyncio.sleep(5)
            world.service.condition = "works"
            await world.type_printed("resolve", "--yes")
            await world.type_printed("resume")
            await world.until_idle()

    world.run(story())
    assert (world.service.served, world.problems) == (dict.fromkeys(range(150), 1), [])


@pytest.mark.shows("Q13")
def test_recycled_workers_each_cost_no_more_than_the_page_says() -> None:
    world = World(LETTERS, 150)

    async def story() -> None:
        async with world.night(workers=1):
            world.service.condition = "is busy"
            for _ in range(3):
                await asyncio.sleep(60)
                await world.stop_worker()
                world.start_worker()
            world.service.condition = "works"
            await world.until_idle()
            assert 0 < len(await world.runs("in_doubt")) <= 3 * (15 + 16 + 2)

    world.run(story())


@pytest.mark.shows("Q13")
@pytest.mark.parametrize("bad", [10, 25])
def test_good_customers_do_not_wait_long_behind_bad_ones(bad: int) -> None:
    world = World(LETTERS, 80)
    world.service.broken = set(range(20, 20 + bad))

    async def story() -> None:
        async with world.night(workers=1):
            await asyncio.sleep(20 if bad == 10 else 420)

    world.run(story())
    assert set(world.service.served) == set(range(80)) - world.service.broken


@pytest.mark.shows("S15")
@pytest.mark.parametrize(("status", "doubts"), [(503, 30), (429, 0), (403, 0)])
def test_partial_outage_leaves_each_failed_call_in_doubt_unless_it_was_refused(status: int, doubts: int) -> None:
    world = World(LETTERS, 60)
    world.service.statuses = itertools.cycle([200, status])

    async def story() -> None:
        async with world.night(workers=1):
            await world.until_idle()
            assert len(await world.runs("in_doubt")) == doubts

    world.run(story())
    assert list(world.service.served.values()) == [1] * (60 - doubts)


@pytest.mark.campaign
@pytest.mark.shows("S15")
def test_150_failing_customers_in_a_row_delay_the_others_by_about_an_hour() -> None:
    world = World(LETTERS, 200)
    world.service.broken = set(range(20, 170))

    async def story() -> None:
        async with world.night(workers=1):
            await asyncio.sleep(50 * 60)
            assert len(world.service.served) < 50
            await asyncio.sleep(25 * 60)
            assert len(world.service.served) == 50

    world.run(story())


@pytest.mark.shows("S16")
@pytest.mark.campaign
@pytest.mark.parametrize(("option", "pages"), [("", {"report:overdue": 1}), (", late_after=4 * 3600", {})])
def test_long_list_without_a_schedule_pages_unless_late_after_covers_it(option: str, pages: dict[str, int]) -> None:
    assert option.strip(", ") in read(PAGE)
    source = REPORTS.replace(', cron="0 2 * * *"', "").replace("concurrency=16", f"concurrency=1{option}")
    world = World(PROGRAMS["reports"]._replace(source=source), 60)
    world.service.latency_s = 10.0

    async def story() -> None:
        async with world.night(workers=1):
            await world.type("jobs submit reports newsletter")
            await world.until_idle()

    world.run(story())
    assert (world.service.served, world.pages) == (dict.fromkeys(range(60), 1), pages)


@pytest.mark.shows("Q23")
def test_busy_tenant_does_not_hold_up_another() -> None:
    (limit,) = re.findall(r"`(tenure.Limit\(.*?tenant.*?)`", read("docs/jobs/recipes.md"))
    child = f"""
@tenure.job(coordinator, "letter")
def report(run, customer):
    tenant = "busy" if customer < 30 else "other"
    with {limit}:
        run.step("post", lambda key: print_and_post(customer))
"""
    world = World(LETTERS._replace(source=REPORTS + "from shop import print_and_post" + child), 31)

    async def story() -> None:
        async with world.night(workers=1):
            await world.until(lambda: 30 in world.service.served)
            assert len(world.service.served) < 10
            await world.until_idle()

    world.run(story())
    assert (world.service.served, world.pages) == (dict.fromkeys(range(31), 1), {})
