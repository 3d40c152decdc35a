"""A finished run keeps what its function has returned, and no return value fails a run."""

from __future__ import annotations

import logging
from datetime import date
from decimal import Decimal
from http import HTTPStatus
from typing import Any, NoReturn
from unittest.mock import MagicMock
from uuid import UUID

import pytest

import tenure
from tenure.jobs import AsyncRun, Run, sweep
from tenure.jobs.attempt import returned
from tenure.testing import Crash, FakeCoordinator, JobDriver, eventually
from tests.jobs.support_jobs import QUICK, sweep_now

pytestmark = pytest.mark.shows("V38")


class Broken(dict[str, int]):
    def items(self) -> NoReturn:
        raise RuntimeError("the session is closed")


class Money(Decimal):
    def __str__(self) -> str:
        return f"${self:.2f}"


class OrderId(UUID):
    def __str__(self) -> str:
        return f"ord_{self.hex}"


def circular() -> list[Any]:
    value: list[Any] = []
    value.append(value)
    return value


def doubled(times: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(times):
        value = [value, value]
    return value


@pytest.mark.parametrize(
    "value", [None, 0, "", [], (1, [2]), {"$tenure": 1}, {"sum": Decimal("1.50"), "day": date.min}, HTTPStatus.OK]
)
def test_return_value_comes_back_equal(fake: FakeCoordinator, value: object) -> None:
    job = tenure.job(fake, "job")(lambda run: value)
    job.submit("a")
    assert not fake.jobs.run("job", "a").has_result
    for run in (job.run("a"), fake.jobs.run("job", "a"), *fake.jobs.find("job").runs):
        assert (run.state, run.has_result, run.result, type(run.result)) == ("done", True, value, type(value))


@pytest.mark.parametrize("value", [object(), b"", {1: 2}, float("nan"), "é" * 2048, Broken(a=1), circular()], ids=type)
def test_value_that_cannot_be_stored_is_logged_once(
    fake: FakeCoordinator, value: object, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    job = tenure.job(fake, "job")(lambda run: value)
    assert [(run.state, run.has_result, run.result) for run in map(job.run, "ab")] == [("done", False, None)] * 2
    eventually(lambda: "job.done name=job id=b" in caplog.text, 30)
    assert [each.levelname for each in caplog.records if "not_stored" in each.message] == ["INFO"]


@pytest.mark.parametrize("value", [Money("1.5"), OrderId(int=17)], ids=type)
def test_subclass_with_its_own_text_comes_back_equal(fake: FakeCoordinator, value: object) -> None:
    run = tenure.job(fake, "job")(lambda run, given: run.step("copy", lambda key: given) and value).run("a", value)
    assert (run.args, run.steps[0].result, run.result) == ((value,), value, value)


def test_lazy_object_is_not_evaluated_and_no_data_is_logged(
    fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    evaluated: list[bool] = []
    lazy = type("Lazy", (), {"__class__": property(lambda self: evaluated.append(True))})()
    values = {"lazy": [lazy], "mock": MagicMock(spec=UUID), "card": {4111111111111111: "x"}}
    for name in values:
        run = tenure.job(fake, name)(lambda run: values[run.id]).run(name)
        assert (run.state, run.has_result) == ("done", False)
    eventually(lambda: "job.done name=card" in caplog.text, 30)
    assert not evaluated
    assert "4111111111111111" not in caplog.text


def test_huge_value_is_not_converted(fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    packed: list[object] = []
    monkeypatch.setattr(returned, "pack", lambda *args: packed.append(args[1]))
    values = [{"rows": [0] * 100_000}, ["x" * 100_000], doubled(100)]
    job = tenure.job(fake, "job")(lambda run: values[int(run.id)])
    assert [job.run(id).has_result for id in range(3)] == [False] * 3
    assert not packed


@pytest.mark.parametrize("wrap", [lambda result: result, lambda result: {"sent": [result]}])
def test_returning_a_placeholder_is_no_use_of_it(fake: FakeCoordinator, wrap: Any) -> None:
    job = tenure.job(fake, "job")(lambda run: wrap(run.step("send", lambda key: b"response")))
    with JobDriver(job, Crash("end")) as driver:
        run = driver.run("a")
    assert (run.state, run.has_result) == ("done", False)


def test_run_that_does_not_succeed_has_no_result(fake: FakeCoordinator) -> None:
    @tenure.job(fake, "job", **QUICK)
    def job(run: Run) -> str:
        fake.jobs.cancel("job", run.id)
        return "too late"

    run = job.run("a")
    assert (run.state, run.has_result, run.result) == ("cancelled", False, None)


def test_raft_group_has_a_separate_allowance_for_the_result(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_fake, "job")(lambda run, text, size: "s" * size)
    runs = [job.run("both", "x" * 400, 510), job.run("arguments", "x", 511), job.run("result", "x" * 600, 510)]
    assert [(run.args is not None, run.has_result) for run in runs] == [(True, True), (True, False), (False, True)]
    assert "sss" not in repr(runs), "a logged state does not reveal the value"
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 0)
    sweep_now(job)
    run = tenure_fake.jobs.run("job", "both")
    assert (run.state, run.has_result, run.result) == ("done", False, None)


def test_result_is_left_out_of_a_full_record(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(tenure_fake._backend), "limits_records", False)

    @tenure.job(tenure_fake, "job")
    def job(run: Run, steps: int) -> str:
        for number in range(steps):
            run.step(str(number), lambda key: "x" * 4094)
        return "x" * 4094

    runs = [job.run(steps, steps) for steps in (1, 12)]
    assert [(run.state, run.has_result) for run in runs] == [("done", True), ("done", False)]


def test_coroutines_and_schedules_have_results(fake: FakeCoordinator) -> None:
    @tenure.aio.job(fake.aio, "job")
    async def job(run: AsyncRun) -> int:
        return 17

    with JobDriver(job) as driver:
        assert driver.run("a").result == 17
    with tenure.scheduled(fake, "report", every=60)(lambda due: 18):

        def results() -> list[object]:
            fake.clock.advance(1)
            return [run.result for run in fake.jobs.find("report", state="done").runs]

        eventually(lambda: 18 in results(), 60)
