"""Tests for ``run.attempt``, ``run.token``, ``run.lease`` and idempotency keys, as seen by a job's function."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.jobs import AsyncRun, Run
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, crash, frozen, kill, states, stored
from tests.support import eventually


def is_rising(tokens: list[int]) -> bool:
    return tokens == sorted(set(tokens))


def test_attempt_and_token_rise_with_errors_kills_progress_and_retries(coordinator: tenure.Coordinator) -> None:
    seen: list[tuple[int, int]] = []

    @tenure.job(coordinator, "job", **QUICK, max_attempts=3)
    def job(run: Run) -> None:
        seen.append((run.attempt, run.token))
        if len(seen) == 2:
            kill()
        if len(seen) > 2:
            run.step("progress", str)
        if len(seen) < 6:
            raise OSError

    assert job.run("a").state == "waiting"
    crash(job)
    # The step resets the count that max_attempts limits.
    assert [job.run("a").state for _ in range(3)] == ["waiting", "waiting", "failed"]
    coordinator.jobs.retry("job", "a")
    assert job.run("a").state == "done"
    assert [attempt for attempt, _ in seen] == [1, 2, 3, 4, 5, 6]
    assert is_rising([token for _, token in seen])


# Unfinished runs rely on these keys being stable across releases, so never change the expected values.


@pytest.mark.parametrize(
    ("id", "step", "key"),
    [
        ("order-17", "charge", "5f6fc81a-28bd-5f11-8b65-af28f3db1478"),
        ('ädä "x"@example.com', "Gebühr", "01199cd9-7893-560c-9dac-292ade5e37d5"),
    ],
)
def test_idempotency_key_is_unchanged(tenure_fake: FakeCoordinator, id: str, step: str, key: str) -> None:
    keys: list[str] = []
    tenure.job(tenure_fake, "billing")(lambda run: run.step(step, keys.append)).run(id)
    assert keys == [key]


def test_new_idempotency_key_is_unchanged(tenure_local: tenure.Coordinator) -> None:
    keys: list[str] = []

    def times_out(key: str) -> None:
        keys.append(key)
        raise TimeoutError

    job = tenure.job(tenure_local, "billing", max_attempts=1)(lambda run: run.step("charge", times_out))
    job.run("again")
    tenure_local.jobs.resolve("billing", "again", done=False, new_key=True)
    job.run("again")
    assert keys == ["333cc043-8447-53c2-95f2-1e30cd904e53", "4dbd1285-2d86-51e9-b078-d7e43ed62c0a"]


def test_id_of_a_scheduled_run_is_unchanged(tenure_fake: FakeCoordinator) -> None:
    """The id must be stable because the run's idempotency keys are derived from it."""
    runs: list[Any] = []
    with JobDriver(tenure.job(tenure_fake, "job", every=DAY)(lambda run: runs.append((run.id, run.due)))) as driver:
        driver.advance(DAY)
    ((id, due),) = runs
    assert id == f"{due:%Y-%m-%d}T00:00:00Z"


# The lease.


@contextlib.contextmanager
def in_progress(coordinator: tenure.Coordinator, *ids: str) -> Iterator[dict[str, tenure.Lease]]:
    """Keep a started worker executing these runs during the block, and assert that they all finish afterwards."""
    began: queue.SimpleQueue[tuple[str, tenure.Lease]] = queue.SimpleQueue()
    proceed = threading.Event()

    @tenure.job(coordinator, "job", **QUICK)
    def job(run: Run) -> None:
        assert tenure.assert_leader() is tenure.current_lease() is run.lease
        began.put((run.id, run.lease))
        proceed.wait(60)
        run.step("charge", str)

    with job:
        try:
            for id in ids:
                job.submit(id)
            yield dict(began.get(timeout=20) for _ in ids)
        finally:
            proceed.set()
        eventually(lambda: not states(coordinator), 20)


def assert_has_ended(coordinator: tenure.Coordinator, lease: tenure.Lease) -> None:
    for use in (lease.check, lease.verify):
        with pytest.raises(tenure.LeaseLostError):
            use()
    with pytest.raises(tenure.FencedError):
        coordinator.records.put("progress", b"late", lease=lease)
    assert (lease.remaining(), lease.confidence, lease.release()) == (0, "lost", False)


def test_lease_works_during_the_attempt_and_fails_after_it(coordinator: tenure.Coordinator) -> None:
    with in_progress(coordinator, "a") as leases:
        lease = leases["a"]
        lease.check()
        lease.verify()
        assert (lease.name, lease.lost.is_set(), bool(lease.extend())) == ("job/job/a", False, True)
        assert lease.remaining() > 0
    assert_has_ended(coordinator, lease)


def test_release_ends_only_its_own_claim(coordinator: tenure.Coordinator) -> None:
    with in_progress(coordinator, "a", "b") as leases:
        assert leases["a"].release()
        assert_has_ended(coordinator, leases["a"])
        leases["b"].verify()
    assert stored(coordinator, "a").execution.token > leases["a"].token
    assert stored(coordinator, "b").execution.token == leases["b"].token


def test_cancel_ends_only_that_runs_lease(coordinator: tenure.Coordinator) -> None:
    with in_progress(coordinator, "a", "b") as leases:
        coordinator.jobs.cancel("job", "a")
        assert leases["a"].lost.wait(20)
        assert_has_ended(coordinator, leases["a"])
        leases["b"].verify()


def test_verify_checks_claim_with_backend(coordinator: tenure.Coordinator) -> None:
    leases: list[tenure.Lease] = []

    @tenure.job(coordinator, "job")
    def job(run: Run) -> None:
        coordinator.jobs.cancel("job", "a")
        # ``job.run`` receives no notifications, so the local check still passes.
        run.lease.check()
        with pytest.raises(tenure.LeaseLostError):
            run.lease.verify()
        leases.append(run.lease)

    assert job.run("a").state == "cancelled"
    assert_has_ended(coordinator, leases[0])


def test_record_write_is_refused_after_a_takeover_that_the_worker_has_not_noticed(
    coordinator: tenure.Coordinator,
) -> None:
    with in_progress(coordinator, "a") as leases:
        record = coordinator.records.get("job/run/job/a")
        assert record is not None
        coordinator.records.put("job/run/job/a", record.value.replace(b"job/.worker/", b"job/.worker/dead"))
        with pytest.raises(tenure.FencedError):
            coordinator.records.put("progress", b"late", lease=leases["a"])
        coordinator.jobs.cancel("job", "a")


def test_lease_is_lost_with_a_resource(tenure_fake: FakeCoordinator) -> None:
    lost: list[bool] = []

    @tenure.job(tenure_fake, "job", resources=["rows"])
    def job(run: Run) -> None:
        tenure_fake.lose("rows")
        lost.append(run.lease.lost.is_set())
        run.step("charge", kill)

    assert (job.run("a").state, lost) == ("ready", [True])


def test_each_attempt_can_write_the_records_of_the_previous_one(coordinator: tenure.Coordinator) -> None:
    leases: list[tenure.Lease] = []

    @tenure.job(coordinator, "job", **QUICK)
    def job(run: Run) -> None:
        coordinator.records.put("progress", b"%d" % run.attempt, lease=run.lease)
        for earlier in leases:
            assert_has_ended(coordinator, earlier)
        leases.append(run.lease)
        if run.attempt < 3:
            raise OSError

    job.run("a")
    with job:
        eventually(lambda: not states(coordinator), 20)
    record = coordinator.records.get("progress")
    assert record is not None
    assert (record.value, len(leases)) == (b"3", 3)
    eventually(lambda: coordinator.state("job/job/a", consistent=True).leader is None, 20)


def test_frozen_worker_cannot_write_under_its_lease(tenure_fake: FakeCoordinator) -> None:
    leases: list[tenure.Lease] = []

    def function(run: Run) -> None:
        tenure_fake.records.put("progress", b"%d" % run.attempt, lease=run.lease)
        if run.attempt == 1:
            frozen(tenure_fake, lambda: job.run("a"), str)("")
            assert_has_ended(tenure_fake, run.lease)
            leases.append(run.lease)

    job = tenure.job(tenure_fake, "job")(function)
    assert job.run("a").state == "done"
    assert leases[0].lost.is_set()


def test_lease_of_an_asyncio_job(coordinator: tenure.Coordinator) -> None:
    leases: list[tenure.aio.Lease] = []

    @tenure.aio.job(coordinator, "job", **QUICK)
    async def job(run: AsyncRun) -> None:
        assert tenure.assert_leader() is tenure.current_lease() is run.lease
        await run.lease.verify()
        await coordinator.aio.records.put("progress", b"%d" % run.attempt, lease=run.lease)
        await asyncio.to_thread(run.lease._for_threads().verify)
        if run.attempt == 1:
            assert await run.lease.release()
        leases.append(run.lease)
        await run.step("charge", lambda key: asyncio.sleep(0))

    async def main() -> None:
        async with job:
            await job.submit("a")
            await asyncio.to_thread(eventually, lambda: not states(coordinator), 20)
        for lease in leases:
            with pytest.raises(tenure.LeaseLostError):
                await lease.verify()
            with pytest.raises(tenure.FencedError):
                await coordinator.aio.records.put("progress", b"late", lease=lease)

    asyncio.run(main())
    assert len(leases) == 2
