"""Tests for the supported types of ids, arguments and results, and for results that cannot be stored."""

from __future__ import annotations

import copy
import json
import math
from collections.abc import Callable
from datetime import date, datetime, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.model.placeholder import Absence, MissingResult, describe_result
from tenure.jobs.submission import ARGUMENTS_MAX_BYTES
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import DAY, QUICK, crash, kill

ADA, BOB = UUID(int=1), UUID(int=2)
REPEATED_HOUR = datetime(2026, 10, 25, 2, 30, 0, 1, ZoneInfo("Europe/Berlin"), fold=1)
VALUES = [
    ADA,
    Decimal("1234567890123456789012345678901.10"),
    date(2026, 1, 2),
    datetime(2026, 1, 2, 3, 4, 5, 678901),
    datetime(2026, 1, 2, tzinfo=timezone.utc),
    REPEATED_HOUR,
    {"$tenure": ["uuid", "not one"], "nested": [{"id": BOB}]},
    "ж" * 700,
]


def test_arguments_and_results_come_back_as_the_same_types(coordinator: tenure.Coordinator) -> None:
    seen = []

    @tenure.job(coordinator, "job", **QUICK)
    def job(run: Run, values: list[object]) -> None:
        seen.extend([values, run.step("echo", lambda key: values)])
        if run.attempt == 1:
            raise OSError

    job.run(17, VALUES)
    assert job.run("17", []).state == "done"
    assert list(map(repr, seen)) == [repr(VALUES)] * 4


@pytest.mark.parametrize("id", [17, ADA])
def test_id_is_the_same_as_its_string(tenure_local: tenure.Coordinator, id: int | UUID) -> None:
    job = tenure.job(tenure_local, "job")(lambda run: None)
    assert (job.submit(id), job.submit(str(id))) == (True, False)
    tenure_local.jobs.cancel("job", id)
    assert tenure_local.jobs.run("job", id).id == str(id)


def test_size_of_arguments_counts_utf8_bytes(tenure_local: tenure.Coordinator) -> None:
    job, most = tenure.job(tenure_local, "job")(lambda run, text: None), "ж" * (ARGUMENTS_MAX_BYTES // 2 - 2)
    assert job.submit("a", most)
    with pytest.raises(tenure.UsageError, match="16385 bytes"):
        job.submit("b", most + "x")


class Charge(dict[str, str]):
    """A dict whose keys are also attributes, like the response objects of many SDKs."""

    def __getattr__(self, name: str) -> str:
        return self[name]


class Shop:
    """A job that makes a charge, crashes once, and then sends a receipt containing the charge's id."""

    def __init__(self, coordinator: tenure.Coordinator, key_ttl: float) -> None:
        self.keys: list[str] = []
        self.receipts: list[str] = []
        self.down = False

        def charge(key: str) -> Charge:
            if self.down:
                raise OSError("no route")
            self.keys.append(key)
            return Charge(id="ch_1")

        def function(run: Run) -> None:
            charged = run.step("charge", charge, key_ttl=key_ttl)
            if run.attempt == 1:
                kill()
            run.step("receipt", lambda key: self.receipts.append(f"charged {charged['id']}"))

        self.job = tenure.job(coordinator, "job", **QUICK)(function)
        crash(self.job)


@pytest.mark.parametrize(
    "result", ["x" * 5000, object(), math.nan, Charge(id="a")], ids=["large", "object", "nan", "sdk"]
)
def test_result_that_cannot_be_stored_is_returned_as_it_is(
    tenure_local: tenure.Coordinator, result: object, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[object] = []
    job = tenure.job(tenure_local, "job")(lambda run: seen.append(run.step("charge", lambda key: result)))
    assert [job.run(id).state for id in "ab"] == ["done", "done"]
    assert [each is result for each in seen] == [True, True]
    assert caplog.text.count("job.result_not_stored") == 1


def test_later_attempt_gets_the_result_by_calling_with_the_same_key(tenure_fake: FakeCoordinator) -> None:
    # With a long key_ttl, the crash would come before the step is saved as done.
    shop = Shop(tenure_fake, key_ttl=100)
    shop.down = True
    state = shop.job.run("a")
    assert "step 'charge' is done, but" in str(state.error)
    assert (state.state, "no route" in str(state.error), state.doubt) == ("waiting", True, None)
    shop.down = False
    assert shop.job.run("a").state == "done"
    assert (len(shop.keys), len(set(shop.keys)), shop.receipts) == (2, 1, ["charged ch_1"])


@pytest.mark.parametrize("key_ttl", [0, 100, math.inf])
def test_operator_supplies_a_result_that_cannot_be_fetched_again(tenure_fake: FakeCoordinator, key_ttl: float) -> None:
    shop = Shop(tenure_fake, key_ttl)
    tenure_fake.clock.advance(91)
    for _ in range(2):
        state = shop.job.run("a")
        assert (state.state, "--step charge --done --result" in str(state.error)) == ("failed", True)
        tenure_fake.jobs.retry("job", "a")
    shop.job.run("a")
    tenure_fake.jobs.resolve("job", "a", done=True, result={"id": "ch_1"})
    assert (shop.job.run("a").state, len(shop.keys), shop.receipts) == ("done", 1, ["charged ch_1"])


@pytest.mark.parametrize(
    ("event", "calls", "duplicates"), [("key expired", 1, 0), ("lease lost", 1, 0), ("key expires during call", 2, 1)]
)
def test_fetching_a_result_again_never_hides_a_duplicate(
    tenure_fake: FakeCoordinator, event: str, calls: int, duplicates: int
) -> None:
    shop = Shop(tenure_fake, key_ttl=10)

    def charge(key: str) -> None:
        shop.keys.append(key)
        tenure_fake.clock.advance(11)

    @tenure.job(tenure_fake, "job", **QUICK)
    def later_release(run: Run) -> None:
        if event == "key expired":
            tenure_fake.clock.advance(11)
        elif event == "lease lost":
            tenure_fake.lose("job/job/a")
        run.step("charge", charge, key_ttl=DAY)

    later_release.run("a")
    assert (len(shop.keys), len(tenure_fake.jobs.duplicates())) == (calls, duplicates)


def test_run_that_does_not_use_a_missing_result_finishes(tenure_local: tenure.Coordinator) -> None:
    @tenure.job(tenure_local, "job", **QUICK)
    def job(run: Run) -> object:
        response = run.step("post", lambda key: b"")
        return kill() if run.attempt == 1 else response

    crash(job)
    assert job.run("a").state == "done"


@pytest.mark.parametrize(
    "use",
    [
        str,
        repr,
        format,
        bool,
        len,
        list,
        int,
        hash,
        copy.copy,
        lambda x: x == 1,
        lambda x: x < 1,
        lambda x: 1 + x,
        lambda x: x.id,
        lambda x: setattr(x, "id", 1),
        lambda x: x["id"],
        lambda x: x(),
        lambda x: 1 in x,
        lambda x: json.dumps(x, default=str),
    ],
)
def test_any_use_of_a_missing_result_raises(use: Callable[[Any], object]) -> None:
    with pytest.raises(tenure.NonRetryableError, match="could not be stored"):
        use(MissingResult.permanent(Absence("charge", describe_result(Shop.__new__(Shop)), "", lambda error: error)))
