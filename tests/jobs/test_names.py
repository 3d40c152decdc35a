"""A name that two functions share, and a step whose name has changed, are refused before any work is mixed up."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.testing import FakeCoordinator, JobDriver
from tests.support import eventually

pytestmark = [pytest.mark.quick, pytest.mark.shows("V28")]


def charge(run: Run) -> None:
    pass


def refund(run: Run) -> None:
    pass


def test_second_function_is_refused_until_the_first_is_closed(tenure_fake: FakeCoordinator) -> None:
    second = tenure.job(tenure_fake, "charge")(refund)
    message = r"running as test_names.py:charge:\d+, so test_names.py:refund"
    with tenure.job(tenure_fake, "charge")(charge), pytest.raises(tenure.UsageError, match=message):
        second.start()
    with second:
        second.submit("a")
        eventually(lambda: tenure_fake.jobs.run("charge", "a").state == "done", 30)


def test_same_function_another_version_and_another_coordinator_may_start(tenure_fake: FakeCoordinator) -> None:
    with (
        FakeCoordinator() as other,
        tenure.job(tenure_fake, "charge")(charge),
        tenure.job(tenure_fake, "charge")(functools.partial(charge)) as again,
        tenure.job(tenure_fake, "charge", version=2)(refund) as newer,
        tenure.job(other, "charge")(refund) as elsewhere,
    ):
        assert all(job.started for job in (again, newer, elsewhere))


def deploy(fake: FakeCoordinator, function: Callable[[Run], object], version: int = 1) -> Any:
    """Let this function make one more attempt of the run, and return the run."""
    job = tenure.job(fake, "order", backoff=(60, 60), version=version)(function)
    with JobDriver(job, raise_errors=False) as driver:
        if not driver.submit("a"):
            fake.jobs.retry("order", "a")
        driver.advance(0)
    return fake.jobs.run("order", "a")


@pytest.fixture
def calls() -> list[str]:
    return []


@pytest.fixture
def charged(tenure_fake: FakeCoordinator, calls: list[str]) -> FakeCoordinator:
    def order(run: Run) -> None:
        run.step("charge", calls.append)
        raise OSError

    assert deploy(tenure_fake, order).state == "waiting"
    return tenure_fake


def test_renamed_step_is_not_called_and_its_old_name_finishes_the_run(
    charged: FakeCoordinator, calls: list[str]
) -> None:
    failed = deploy(charged, lambda run: run.step("pay", calls.append))
    assert (failed.state, len(calls)) == ("failed", 1)
    assert "completed step 'charge'" in failed.error
    assert (deploy(charged, lambda run: run.step("charge", calls.append)).state, len(calls)) == ("done", 1)


def test_step_may_move_into_another_function(charged: FakeCoordinator, calls: list[str]) -> None:
    def pay(run: Run) -> None:
        if not calls:
            run.step("charge", calls.append)

    def order(run: Run) -> None:
        pay(run)
        run.step("ship", calls.append)

    assert (deploy(charged, order).state, len(calls)) == ("done", 2)


def test_step_can_be_removed_in_two_releases(charged: FakeCoordinator, calls: list[str]) -> None:
    def order(run: Run) -> None:
        def removed() -> None:
            run.step("charge", calls.append)

        run.step("ship", calls.append)

    assert (deploy(charged, order).state, len(calls)) == ("done", 2)


def test_old_name_as_another_string_does_not_hide_a_rename(charged: FakeCoordinator, calls: list[str]) -> None:
    def order(run: Run) -> object:
        return {"charge": run.step("pay", calls.append)}

    assert (deploy(charged, order).state, len(calls)) == ("failed", 1)


def test_new_version_refuses_a_rename_although_another_branch_has_the_old_name(
    charged: FakeCoordinator, calls: list[str]
) -> None:
    def order(run: Run) -> None:
        if run.args:
            run.step("charge", calls.append)
        else:
            run.step("pay", calls.append)

    assert (deploy(charged, order, version=2).state, len(calls)) == ("failed", 1)


def test_name_that_is_passed_through_a_wrapper_is_protected(tenure_fake: FakeCoordinator, calls: list[str]) -> None:
    def keyed(run: Run, name: str) -> None:
        run.step(name, calls.append, key_ttl=3600)
        raise OSError

    deploy(tenure_fake, lambda run: keyed(run, "charge"))
    assert (deploy(tenure_fake, lambda run: keyed(run, "pay")).state, len(calls)) == ("failed", 1)


def notify(run: Run) -> None:
    run.step("notify", lambda key: None)
    raise OSError


helpers: Any = sys.modules[__name__]


@pytest.mark.parametrize(
    "order", [lambda run: notify(run=run), lambda run: helpers.notify(run=run)], ids=["name", "module"]
)
def test_step_that_is_renamed_in_a_helper_is_not_called(
    tenure_fake: FakeCoordinator, calls: list[str], order: Any
) -> None:
    deploy(tenure_fake, order)
    assert (deploy(tenure_fake, lambda run: run.step("mail", calls.append)).state, calls) == ("failed", [])


def test_new_step_may_come_before_a_completed_one(charged: FakeCoordinator, calls: list[str]) -> None:
    def order(run: Run) -> None:
        run.step("reserve", calls.append)
        run.step("charge", calls.append)

    assert (deploy(charged, order).state, len(calls)) == ("done", 2)


def test_loop_over_the_remaining_items_survives_an_edit(tenure_fake: FakeCoordinator) -> None:
    remaining = ["x", "y"]

    def before(run: Run) -> None:
        run.step(f"send-{remaining[0]}", lambda key: remaining.pop(0))
        raise OSError

    def after(run: Run) -> None:
        for item in list(remaining):
            run.step(f"send-{item}", lambda key: remaining.pop(0))

    deploy(tenure_fake, before)
    assert (deploy(tenure_fake, after).state, remaining) == ("done", [])
