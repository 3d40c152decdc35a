"""Tests for jobs in normal operation: submitted and scheduled runs, loops, retries, resources, options and shutdown."""

from __future__ import annotations

import asyncio
import gc
import threading
import tracemalloc
import uuid
from collections import Counter
from datetime import datetime, timedelta
from typing import Any

import pytest

import tenure
from tenure.jobs import AsyncRun, Run
from tenure.jobs.attempt import supervisor
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import (
    DAY,
    QUICK,
    Service,
    before_write,
    only,
    open_keys,
    pages,
    record_writes,
    states,
    stepping,
    stored,
)
from tests.support import eventually

pytestmark = pytest.mark.quick


def test_submitted_run_is_done_once_by_a_process_that_started_the_job(coordinator: tenure.Coordinator) -> None:
    service = Service()

    def charge(run: Run, who: str) -> None:
        run.step("charge", lambda key: service.charge(who, key))

    submitter, first, second = (tenure.job(coordinator, "job", **QUICK)(charge) for _ in range(3))
    people = [f"customer {number}@example.com" for number in range(30)]
    with first, second:
        assert all(submitter.submit(who, who) for who in people)
        eventually(lambda: not states(coordinator), 20)
        assert not submitter.submit(people[0], people[0])
    assert service.effects == dict.fromkeys(people, 1)
    assert open_keys(coordinator) == []
    assert {uuid.UUID(key).version for key in service.by_key} == {5}
    assert sorted(run.id for run in coordinator.jobs.runs(state="done")) == sorted(people)


def test_scheduled_runs_follow_each_other_without_gap_or_overlap(coordinator: tenure.Coordinator) -> None:
    times: list[datetime] = []
    alone = threading.Lock()

    def note(run: Run) -> None:
        assert run.due is not None
        assert alone.acquire(blocking=False)
        assert tenure.assert_leader("job") is not run.lease
        times.append(run.due)
        alone.release()

    first, second = (tenure.job(coordinator, "job", every=0.1, catch_up="all", max_attempts=1)(note) for _ in range(2))
    with first, second:
        eventually(lambda: len(times) >= 5, 20)
    assert sorted(times)[:3] == [min(times) + timedelta(seconds=0.1) * number for number in range(3)]
    assert len(set(times)) == len(times)
    assert "failed" not in states(coordinator).values()


def test_item_with_one_step_takes_four_writes_of_one_small_record(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[tuple[str, int]] = []

    def note(key: str, value: bytes) -> bool:
        written.append((key, len(value)))
        return False

    before_write(monkeypatch, note, print)
    job = tenure.job(coordinator, "job", each=pages(range(30), 8), once_per="run")(
        lambda run, item: run.step("charge", str)
    )
    assert job.run("night").state == "done"
    writes = Counter(key for key, _ in written)
    assert {writes[f"job/item/job/{item}/night"] for item in range(30)} == {4}
    # ``job.run`` also saves the loop before each item.
    assert len(written) < 5 * 30 + 10
    assert max(size for _, size in written) < 800


@pytest.mark.full
@pytest.mark.parametrize("items", [400])
def test_loop_needs_constant_memory(items: int, request: pytest.FixtureRequest) -> None:
    snapshots: list[tracemalloc.Snapshot] = []

    def each(run: Run, after: int | None) -> range:
        if after in (100, items):
            gc.collect()
            # The backend runs in this process, and it does grow.
            snapshots.append(tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/tenure/jobs/*")]))
        return range((after or 0) + 1, items + 1)[:100]

    tracemalloc.start()
    request.addfinalizer(tracemalloc.stop)
    with tenure.local() as coordinator:
        job = tenure.job(coordinator, "job", each=each, once_per="run")(lambda run, item: run.step("charge", str))
        done = job.run("night")
    assert (done.state, done.after) == ("done", items)
    first, last = snapshots
    # A leak adds many objects, or enlarges a container. A few more objects belong to items that are not yet freed.
    grown = [line for line in last.compare_to(first, "lineno") if line.size_diff > 1500]
    assert [line for line in grown if not 0 < line.count_diff < 100] == []


def test_run_fails_after_max_attempts_and_retry_resets_the_count(coordinator: tenure.Coordinator) -> None:
    calls: list[str] = []

    @tenure.job(coordinator, "job", **QUICK, max_attempts=3)
    def job(run: Run) -> None:
        run.step("first", calls.append)
        calls.append("outside")
        if len(calls) < 5:
            raise OSError("no route")

    with job:
        job.submit("a")
        eventually(lambda: only(coordinator).state == "failed", 20)
        assert (only(coordinator).error, only(coordinator).attempts) == ("OSError: no route", 3)
        coordinator.jobs.retry("job", "a")
        eventually(lambda: not states(coordinator), 20)
    assert calls[1:] == ["outside"] * 4


def test_failed_item_is_retried_with_its_keys_and_the_loop_continues(coordinator: tenure.Coordinator) -> None:
    service, keys = Service(), []

    def charge(item: int, key: str) -> str:
        keys.append(key)
        if len(keys) == 2:
            raise tenure.NotDone("refused")
        return service.charge(item, key)

    job = tenure.job(coordinator, "job", each=pages([1, 2, 3]), once_per="run", **QUICK)(
        lambda run, item: run.step("charge", lambda key: charge(item, key))
    )
    assert job.run("night").state == "done"
    with job:
        eventually(lambda: not states(coordinator), 20)
    assert service.effects == {1: 1, 2: 1, 3: 1}
    assert (len(keys), keys.count(keys[1])) == (4, 2)


def test_loop_backs_off_after_ten_failures_in_a_row(coordinator: tenure.Coordinator) -> None:
    state = tenure.job(coordinator, "job", each=pages(range(100)), once_per="run")(lambda run, item: 1 / 0).run("night")
    assert (state.state, state.after) == ("waiting", 9)
    assert len(states(coordinator)) == 11


@pytest.mark.parametrize("page", [[2, 1], [1, 1], [1, "2"], [1.5], "ab"])
def test_items_that_are_not_in_ascending_order_fail_the_run(tenure_local: tenure.Coordinator, page: Any) -> None:
    state = tenure.job(tenure_local, "job", each=lambda run, after: page, once_per="run")(lambda run, item: None).run(
        "night"
    )
    assert state.state == "failed"
    assert "each=" in str(state.error)


def test_jobs_that_share_a_resource_take_turns_with_rising_tokens(coordinator: tenure.Coordinator) -> None:
    tokens: list[int] = []

    def write(run: Run) -> None:
        tokens.append(tenure.assert_leader("rows").token)
        coordinator.records.get("anything")
        tokens.append(tenure.assert_leader("rows").token)

    jobs = [tenure.job(coordinator, name, resources=["rows", name], **QUICK)(write) for name in ("job", "other")]
    for job in jobs:
        for number in range(10):
            job.submit(str(number))
    with jobs[0], jobs[1]:
        eventually(lambda: not list(coordinator.jobs.runs()), 20)
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == 20


def test_close_stops_a_loop_after_its_current_item_and_leaves_no_doubt(coordinator: tenure.Coordinator) -> None:
    service, inside, proceed = Service(), threading.Event(), threading.Event()

    def charge(item: int, key: str) -> str:
        inside.set()
        assert proceed.wait(20)
        return service.charge(item, key)

    def bill(run: Run, item: int) -> None:
        run.step("charge", lambda key: charge(item, key))
        run.step("mail", lambda key: service.charge(-item, key))

    job, successor = (tenure.job(coordinator, "job", each=pages([1, 2, 3]), once_per="run")(bill) for _ in range(2))
    with job:
        job.submit("night")
        assert inside.wait(20)
        assert states(coordinator) == {"night": "running", "night:1": "running"}
        job._begin_closing()
        proceed.set()
    left = only(coordinator)
    assert (left.state, left.after, left.attempts, service.effects) == ("ready", 1, 0, {1: 1, -1: 1})
    assert successor.run("night").state == "done"
    assert set(service.effects.values()) == {1}


@pytest.mark.parametrize(("command", "state"), [("pause", "ready"), ("cancel", "cancelled")])
def test_operator_stops_a_running_loop(coordinator: tenure.Coordinator, command: str, state: str) -> None:
    @tenure.job(coordinator, "job", each=lambda run, after: [(after or 0) + 1], once_per="run", **QUICK)
    def endless(run: Run, item: int) -> None:
        if item == 3:
            coordinator.jobs.pause("job") if command == "pause" else coordinator.jobs.cancel("job", "night")

    stopped = endless.run("night")
    assert stopped.state == state
    assert endless.run("night") == stopped
    assert states(coordinator) == ({"night": "ready"} if command == "pause" else {})


def test_asyncio_job_behaves_like_blocking_job(coordinator: tenure.Coordinator) -> None:
    service, failed = Service(knows_keys=True), set()

    async def charge(name: str, item: int, key: str) -> str:
        result = service.charge((name, item), key)
        if item == 2 and name not in failed:
            failed.add(name)
            raise TimeoutError
        return result

    async def items(run: AsyncRun, after: int | None) -> list[int]:
        return pages([1, 2, 3])(run, after)

    @tenure.aio.job(coordinator, "job", each=items, once_per="run", resources=["rows"], **QUICK)
    async def job(run: AsyncRun, item: int) -> None:
        assert (
            await run.step("charge", lambda key: charge("charge", item, key), key_ttl=DAY) == f"charge-{'charge', item}"
        )
        await run.step("mail", lambda key: charge("mail", item, key))

    async def main() -> None:
        jobs = coordinator.aio.jobs
        async with job:
            assert await job.submit("night")
            await asyncio.to_thread(eventually, lambda: states(coordinator) == {"night:2": "in_doubt"}, 20)
            (run,) = await jobs.runs("job")
            await jobs.resolve("job", run.id, done=True)
            await asyncio.to_thread(eventually, lambda: not states(coordinator), 20)
            assert (await job.run("night")).state == "done"

    asyncio.run(main())
    assert list(service.effects.values()) == [1] * 6


def test_concurrent_asyncio_steps_fail_the_run(tenure_local: tenure.Coordinator) -> None:
    @tenure.aio.job(tenure_local, "job")
    async def job(run: AsyncRun) -> None:
        await asyncio.gather(*(run.step(name, lambda key: asyncio.sleep(0)) for name in "ab"))

    state = asyncio.run(job.run("a"))
    assert state.state == "failed"
    assert state.error == "step 'b' began during another step: steps cannot be nested or run concurrently"


async def _coroutine(*_: object) -> None:
    pass


@pytest.mark.parametrize(
    "mistake",
    [
        lambda c: tenure.job(c, "a/b"),
        lambda c: tenure.job(c, "job", resources="rows"),
        lambda c: tenure.job(c, "job", version=0),
        lambda c: tenure.job(c, "job", every=1, cron="@daily"),
        lambda c: tenure.job(c, "job")(_coroutine),
        lambda c: tenure.aio.job(c, "job")(only),  # type: ignore[type-var]
        lambda c: tenure.job(c, "job")(print).submit(1.5),  # type: ignore[call-overload]
        lambda c: tenure.job(c, "job")(print).submit("a", object()),
        lambda c: tenure.job(c, "job", backoff=(5, 1)),
        lambda c: tenure.job(c, "job", max_attempts=0),
        lambda c: tenure.job(c, "job", concurrency=0),
        lambda c: tenure.job(c, "job", retention=0),
        lambda c: c.jobs.retry("job", "unknown"),
        lambda c: c.jobs.runs(state="stuck"),
    ],
)
def test_bad_argument_is_refused(tenure_local: tenure.Coordinator, mistake: Any) -> None:
    with pytest.raises(tenure.UsageError):
        mistake(tenure_local)


@pytest.mark.parametrize("decorator", [tenure.job, tenure.aio.job])
def test_unknown_option_is_refused_with_the_list_of_options(tenure_local: tenure.Coordinator, decorator: Any) -> None:
    with pytest.raises(tenure.UsageError, match=r"no option retries=.*max_attempts, on_error"):
        decorator(tenure_local, "job", retries=1)


@pytest.mark.parametrize(("key_ttl", "writes"), [(0, 4), (590, 4), (3600, 3)])
def test_result_shares_the_last_write_only_if_its_key_lasts(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, key_ttl: float, writes: int
) -> None:
    job, written = stepping(tenure_fake, str, key_ttl=key_ttl), record_writes(monkeypatch)
    # Without this, a stalled machine would save the result early.
    monkeypatch.setattr(supervisor, "WAIT_MAX_S", 60.0)
    assert job.run("a").state == "done"
    assert written.count(stored(tenure_fake).key) == writes


def test_result_with_a_lasting_key_is_saved_while_the_function_goes_on(coordinator: tenure.Coordinator) -> None:
    @tenure.job(coordinator, "job", max_attempts=1)
    def job(run: Run) -> None:
        run.step("charge", str, key_ttl=3600)
        eventually(lambda: stored(coordinator).work.steps["charge"].done, 20)

    assert job.run("a").state == "done"
