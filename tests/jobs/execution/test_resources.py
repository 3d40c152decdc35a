"""Tests for a function in ``resources=``. Backlogs are in ``tests/simulation/jobs/test_resources.py``."""

from __future__ import annotations

import asyncio
import enum
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.attempt import monitor
from tenure.jobs.model import states
from tenure.jobs.model.records import StoredRun
from tenure.runtime.io_thread import on_io_thread
from tenure.testing import JobDriver, eventually
from tenure.web.jobs import from_record
from tests.jobs.support_timeouts import TIMEOUT_S, Timeouts

pytestmark = pytest.mark.shows("V36")

WAITING = "waiting for the resource customer/17"


def of_customer(customer: object) -> list[str]:
    return [f"customer/{customer}"]


def until_state(coordinator: tenure.Coordinator, id: str, state: str) -> None:
    eventually(lambda: coordinator.jobs.run("export", id).state == state, 60, f"{id} is {state}")


def test_a_run_waits_for_a_lock_on_its_name_without_a_slot_or_an_attempt(coordinator: tenure.Coordinator) -> None:
    tokens = {}

    @tenure.job(coordinator, "export", resources=of_customer, concurrency=1, max_attempts=1)
    def export(run: Run, customer: int) -> None:
        tokens[run.id] = tenure.assert_leader(f"customer/{customer}").token

    with export:
        with tenure.Lock(coordinator, "customer/17"):
            locked = tenure.assert_leader("customer/17").token
            export.submit_many([("a", 17), ("cancelled", 17), ("b", 18)])
            until_state(coordinator, "b", "done")
            until_state(coordinator, "a", "waiting")
            run = coordinator.jobs.run("export", "a")
            assert (run.error, run.attempts, run.due, run.failures) == (WAITING, 0, None, ())
            coordinator.jobs.cancel("export", "cancelled")
        until_state(coordinator, "a", "done")
    assert tokens.keys() == {"a", "b"}
    assert tokens["a"] > locked


def test_asyncio_runs_exclude_each_other_only_by_name(coordinator: tenure.Coordinator) -> None:
    async def main() -> None:
        active: list[int] = []
        together, done = asyncio.Event(), asyncio.Queue[list[int]]()

        @tenure.aio.job(coordinator.aio, "export", resources=of_customer)
        async def export(run: tenure.jobs.AsyncRun, customer: int) -> None:
            active.append(customer)
            if len(active) == 2:
                together.set()
            await together.wait()
            done.put_nowait(list(active))
            active.remove(customer)

        await export.submit_many([("a", 1), ("b", 1), ("c", 1), ("d", 2)])
        async with export:
            seen = [await asyncio.wait_for(done.get(), 60) for _ in range(4)]
        assert sorted(seen[0]) == [1, 2]
        assert all(len(set(each)) == len(each) for each in seen)

    asyncio.run(main())


def test_direct_run_waits_for_another_jobs_resource_and_keeps_no_name(coordinator: tenure.Coordinator) -> None:
    export = tenure.job(coordinator, "export", resources=lambda *names: names)(lambda run, *names: None)
    seen = []

    @tenure.job(coordinator, "backfill", resources=["customer/17"])
    def backfill(run: Run) -> None:
        seen.extend([export.run("a", "account/1", "customer/17"), export.run("b", "account/1"), export.run("c")])

    backfill.run("x")
    assert [(each.state, each.error) for each in seen] == [("waiting", WAITING), ("done", None), ("done", None)]
    assert export.run("a", "account/1", "customer/17").state == "done"


def test_driver_starts_a_run_when_its_name_is_free_and_frees_it_between_attempts() -> None:
    calls = []
    with tenure.local() as coordinator:

        @tenure.job(coordinator, "export", resources=of_customer, backoff=(100, 100))
        def export(run: Run, customer: int) -> None:
            calls.append(run.id)
            if len(calls) == 1:
                raise tenure.NotDone("busy")

        with JobDriver(export) as driver:
            assert driver.run("a", 17).state == "waiting"
            with tenure.Lock(driver.coordinator, "customer/17", wait_time=0):
                assert driver.run("b", 17).error == WAITING
                driver.advance(200)
                assert f"{WAITING}. Last failure: NotDone: busy" == driver.coordinator.jobs.run("export", "a").error
            driver.advance(0)
            assert [driver.coordinator.jobs.run("export", id).state for id in "ab"] == ["done", "done"]
    assert sorted(calls) == ["a", "a", "b"]


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        (lambda: 1 / 0, "ZeroDivisionError"),
        (lambda: "customer/17", "must be a list of names, got str"),
        (lambda: None, "must be a list of names, got NoneType"),
        (lambda: ["a customer"], "'a customer' is not a valid name"),
        (lambda: [17], "must be a string, got int"),
        (lambda: map(str, range(63)), "has 63 names"),
        (lambda: sys.exit(1), "SystemExit"),
    ],
)
def test_a_bad_function_fails_only_its_run(bad: Callable[[], Any], message: str) -> None:
    calls, errors, threads = [], [], []

    def names(is_bad: bool) -> Any:
        threads.append(on_io_thread())
        return bad() if is_bad else ["good"]

    with tenure.local() as coordinator:

        @tenure.job(coordinator, "export", resources=names, on_error=lambda run, error: errors.append(run.id))
        def export(run: Run, is_bad: bool) -> None:
            calls.append(run.id)

        export.submit_many([("a", True), ("b", False)])
        with export:
            until_state(coordinator, "a", "failed")
            until_state(coordinator, "b", "done")
        error = str(coordinator.jobs.run("export", "a").error)
    assert "resources=" in error
    assert message in error
    assert (calls, errors, any(threads)) == (["b"], ["a"], False)


def test_arguments_for_other_code_are_retried() -> None:
    with tenure.local() as coordinator:
        tenure.job(coordinator, "export")(lambda run, customer, kind: None).submit("a", 17, "csv")
        export: Any = tenure.job(coordinator, "export", resources=of_customer)(lambda run, customer: None)
        run = export.run("a", 17)
    assert run.state == "waiting"
    assert "deploy a function that also accepts" in run.error


def test_a_hung_call_keeps_only_its_own_names(coordinator: tenure.Coordinator, timeouts: Timeouts) -> None:
    began, may_return = threading.Event(), threading.Event()

    @tenure.job(coordinator, "export", resources=of_customer, timeout=TIMEOUT_S, max_attempts=1, concurrency=1)
    def export(run: Run, customer: int) -> None:
        if run.id == "hung":
            began.set()
            may_return.wait(120)

    with export:
        try:
            export.submit("hung", 17)
            assert began.wait(60)
            timeouts.skip()
            until_state(coordinator, "hung", "failed")
            export.submit_many([("same", 17), ("other", 18), ("other again", 18)])
            until_state(coordinator, "other", "done")
            until_state(coordinator, "other again", "done")
            until_state(coordinator, "same", "waiting")
            assert coordinator.acquire("customer/17") is None
            assert any("the run keeps its resources" in each.message for each in coordinator.problems())
        finally:
            may_return.set()
        until_state(coordinator, "same", "done")


@pytest.mark.parametrize("returns", [True, False])
def test_a_cancelled_call_keeps_its_names_for_the_lease_time(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, returns: bool
) -> None:
    monkeypatch.setattr(monitor, "CANCEL_GRACE_S", 0)
    began, may_return = threading.Event(), threading.Event()

    @tenure.job(tenure_local, "export", resources=of_customer, concurrency=1, lease_time=600 if returns else 2)
    def export(run: Run, customer: int) -> None:
        if run.id == "cancelled":
            began.set()
            may_return.wait(120)

    with export:
        try:
            export.submit("cancelled", 17)
            assert began.wait(60)
            tenure_local.jobs.cancel("export", "cancelled")
            export.submit("next", 17)
            if returns:
                export.submit("other", 18)
                until_state(tenure_local, "other", "done")
                until_state(tenure_local, "next", "waiting")
                assert tenure_local.acquire("customer/17", wait_time=0.5) is None
                assert tenure_local.problems() == []
                may_return.set()
            until_state(tenure_local, "next", "done")
        finally:
            may_return.set()


def test_locking_the_runs_own_name_fails_instead_of_waiting_forever() -> None:
    with tenure.local() as coordinator:

        @tenure.job(coordinator, "export", resources=of_customer)
        def export(run: Run, customer: int) -> None:
            with tenure.Lock(coordinator, "customer/17"):
                pass

        assert export.run("a", 18).state == "done"
        assert "already holds" in str(export.run("b", 17).error)


def test_declarations() -> None:
    class Tables(str, enum.Enum):
        TOTALS = "totals"

    async def later() -> list[str]:
        return []

    with tenure.local() as coordinator:
        with pytest.raises(tenure.UsageError, match="the runs of a schedule have no arguments"):
            tenure.job(coordinator, "a", every=60, resources=list)
        with pytest.raises(tenure.UsageError, match="must be a plain function"):
            tenure.job(coordinator, "b", resources=later)  # type: ignore[arg-type]  # The mistake under test.
        job = tenure.job(coordinator, "c", resources=Tables)(lambda run: tenure.assert_leader("totals"))
        assert job.run("a").state == "done"


def test_a_wait_is_shown_without_a_time_and_ends_when_an_earlier_release_changes_the_run() -> None:
    run = StoredRun("a", "instance", 1.0, 1)
    states.apply(run, states.resource_busy(run, "customer/17", 70.0), 10.0)
    view = from_record(run, 20.0)
    assert (view.state, view.error, view.wake_at) == ("waiting", WAITING, None)
    run.wake_at = 500.0
    assert run.wait is None
