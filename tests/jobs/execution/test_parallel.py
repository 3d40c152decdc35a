"""Tests for loops with concurrent items, an item rate, or a rate-limited external service."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections import Counter
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.definition import ITEM_CONCURRENCY_MAX
from tenure.jobs.execution.items import _Pace
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, Killed, Service, kill, pages, record_writes, states, stored
from tests.support import eventually

pytestmark = pytest.mark.quick


def test_items_run_concurrently_up_to_the_limit(coordinator: tenure.Coordinator) -> None:
    together, service, inside = threading.Barrier(8), Service(), set[int]()

    @tenure.job(coordinator, "job", each=pages(range(32), 5), once_per="run", item_concurrency=8)
    def job(run: Run, item: int) -> None:
        inside.add(item)
        assert len(inside) <= 8
        run.step("charge", lambda key: (together.wait(20), service.charge(item, key)))
        inside.remove(item)

    assert (job.run("a").state, states(coordinator)) == ("done", {})
    assert (service.effects, coordinator.jobs.run("job", "a").items) == (Counter(range(32)), 32)


@pytest.mark.full
def test_started_loop_saves_its_position_for_many_items_at_once(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.attempt.loop.BATCH_S", 600)
    writes, keys = record_writes(monkeypatch), list[str]()

    @tenure.job(tenure_local, "job", each=pages(range(320), 320), once_per="run")
    def job(run: Run, item: int) -> None:
        run.step("charge", keys.append)

    with job:
        job.submit("a")
        eventually(lambda: stored(tenure_local).finished, 60)
    assert (len(keys), len(set(keys))) == (320, 320)
    assert writes.count("job/run/job/a") < 20


@pytest.mark.full
def test_item_that_kills_its_worker_does_not_fail_the_items_beside_it(tenure_local: tenure.Coordinator) -> None:
    service, together = Service(knows_keys=True), threading.Barrier(4)

    @tenure.job(
        tenure_local, "job", each=pages(range(8), 8), once_per="run", item_concurrency=4, max_attempts=1, **QUICK
    )
    def job(run: Run, item: int) -> None:
        def charge(key: str) -> str:
            if item < 4 and run.attempt == 1:
                together.wait(20)
                kill()
            return kill() if item == 2 else service.charge(item, key)

        run.step("charge", charge, key_ttl=DAY)

    def is_settled() -> bool:
        with contextlib.suppress(Killed):
            job.run("a")
        return states(tenure_local) == {"a:2": "failed"}

    eventually(is_settled, 90)
    assert service.effects == Counter({*range(8)} - {2})


def test_concurrent_items_can_all_have_large_results(tenure_local: tenure.Coordinator) -> None:
    service, together, receipts = Service(), threading.Barrier(32), list[int]()

    @tenure.job(tenure_local, "job", each=pages(range(64), 64), once_per="run", item_concurrency=32)
    def job(run: Run, item: int) -> None:
        def charge(key: str) -> str:
            if item < 32:
                together.wait(20)
            return service.charge(item, key).ljust(4000)

        assert run.step("charge", charge).strip() == f"charge-{item}"
        run.step("receipt", lambda key: receipts.append(item))

    assert job.run("a").state == "done"
    assert states(tenure_local) == {}
    assert (service.effects, sorted(receipts)) == (Counter(range(64)), list(range(64)))


def test_item_that_hangs_is_a_problem_while_the_others_make_progress(tenure_fake: FakeCoordinator) -> None:
    hanging, over, found = threading.Event(), threading.Event(), list[str]()

    @tenure.job(tenure_fake, "job", each=pages(range(3), 3), once_per="run", item_concurrency=2, lease_time=3600)
    def job(run: Run, item: int) -> None:
        if item == 0:
            run.step("hang", lambda key: (hanging.set(), over.wait(60)))  # type: ignore[func-returns-value]  # two calls
        elif item == 1:
            assert hanging.wait(20)
            tenure_fake.clock.advance(1000)
        else:
            run.step("look", lambda key: found.extend(each.kind for each in tenure_fake.jobs.problems()))
            over.set()

    assert (job.run("a").state, found) == ("done", ["too_long"])


def test_items_begin_at_the_rate_and_do_not_make_up_for_a_delay() -> None:
    pace, began = _Pace(2, 0.0), []
    for now in (tick / 100 for tick in [*range(120), *range(1000, 1120)]):
        for _ in range(pace.allowed(4, now)):
            pace.began(now)
            began.append(now)
    assert began == pytest.approx([0, 0.5, 1, 10, 10.5, 11], abs=0.031)


def test_retry_after_pauses_the_whole_loop(tenure_fake: FakeCoordinator) -> None:
    """The fake service allows three calls per minute."""
    calls: list[tuple[int, int]] = []
    refusals = Counter[int]()

    @tenure.job(tenure_fake, "job", each=pages(range(9)), once_per="run")
    def job(run: Run, item: int) -> None:
        def charge(key: str) -> None:
            minute = int(tenure_fake.clock.now() - start) // 60
            if sum(at == minute for at, _ in calls) == 3:
                refusals[minute] += 1
                raise tenure.NotDone(retry_after="60")
            calls.append((minute, item))

        run.step("charge", charge)

    start = tenure_fake.clock.now()
    with JobDriver(job) as driver:
        job.submit("a")
        driver.advance(200)
    assert (calls, refusals) == ([(item // 3, item) for item in range(9)], {0: 1, 1: 1})
    assert (stored(tenure_fake).state, states(tenure_fake)) == ("done", {})


def test_permanently_rate_limited_item_does_not_block_others(tenure_fake: FakeCoordinator) -> None:
    done: list[int] = []

    @tenure.job(tenure_fake, "job", each=pages(range(3)), once_per="run")
    def job(run: Run, item: int) -> None:
        if item == 0:
            raise tenure.NotDone(retry_after=10)
        done.append(item)

    assert job.run("a").state == "waiting"
    tenure_fake.clock.advance(10.1)
    assert (job.run("a").state, done, list(states(tenure_fake))) == ("done", [1, 2], ["a:0"])


def test_loop_with_one_attempt_continues_after_retry_after(tenure_fake: FakeCoordinator) -> None:
    @tenure.job(tenure_fake, "job", each=pages(range(3)), once_per="run", max_attempts=1)
    def job(run: Run, item: int) -> None:
        if item == 0:
            raise tenure.NotDone(retry_after=10)

    assert job.run("a").state == "waiting"
    tenure_fake.clock.advance(10.1)
    assert (job.run("a").state, states(tenure_fake)) == ("done", {"a:0": "failed"})


def test_rate_limited_concurrent_items_all_finish(coordinator: tenure.Coordinator) -> None:
    service, numbers = Service(), itertools.count()

    @tenure.job(coordinator, "job", each=pages(range(40), 7), once_per="run", item_concurrency=8, **QUICK)
    def job(run: Run, item: int) -> None:
        def charge(key: str) -> str:
            if next(numbers) % 20 > 13:
                raise tenure.NotDone(retry_after=0.01)
            return service.charge(item, key)

        run.step("charge", charge)

    with job:
        job.submit("a")
        eventually(lambda: len(service.effects) == 40 and not states(coordinator), 30)
    assert service.effects == Counter(range(40))


@pytest.mark.parametrize(
    "options",
    [
        {"item_concurrency": 0},
        {"item_concurrency": ITEM_CONCURRENCY_MAX + 1},
        {"item_rate": 0},
        {"item_rate": "1"},
        {"item_concurrency": 2, "each": None, "once_per": None},
        {"timeout": 0},
        {"on_error": "alert"},
    ],
    ids=str,
)
def test_bad_option_is_refused(tenure_local: tenure.Coordinator, options: dict[str, Any]) -> None:
    tenure.job(
        tenure_local, "job", each=pages([]), once_per="run", item_concurrency=ITEM_CONCURRENCY_MAX, item_rate=0.001
    )
    with pytest.raises(tenure.UsageError, match=next(iter(options))):
        tenure.job(tenure_local, "job", **{"each": pages([]), "once_per": "run", **options})


def test_cancelled_loop_keeps_steps_of_unfinished_items(
    tenure_local: tenure.Coordinator,
) -> None:
    charged, cancelled = threading.Barrier(2), threading.Event()

    @tenure.job(tenure_local, "job", each=pages(range(4)), once_per="run", item_concurrency=2)
    def job(run: Run, item: int) -> None:
        run.step("charge", lambda key: "ch_1")
        if charged.wait(20):
            tenure_local.jobs.cancel("job", "a")
            cancelled.set()
        assert cancelled.wait(20)
        run.step("book", pytest.fail)

    assert job.run("a").state == "cancelled"
    left = [stored(tenure_local, f"a:{item}") for item in range(2)]
    assert [(item.state, item.work.steps["charge"].done) for item in left] == [("cancelled", True)] * 2
    assert [item.work.steps["charge"].result for item in left] == ["ch_1", "ch_1"]
