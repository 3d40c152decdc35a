"""A job that uses a result that cannot be stored fails its first test, and no retry takes another branch."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import sqlite3
import traceback
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

import tenure
import tenure.aio
from tenure.jobs import AsyncRun, Run
from tenure.testing import JobDriver
from tests.jobs.model.support import Payment, branch, local_enum, local_object, retried
from tests.jobs.support_jobs import QUICK

pytestmark = [pytest.mark.quick, pytest.mark.shows("V23")]
logger = logging.getLogger("shop")


class Declined:
    pass


DECLINED = Declined()
PAYMENT = Payment("a")


def drive(coordinator: tenure.Coordinator, result: object, use: Callable[[Any], object], **options: Any) -> object:
    """Return what ``use`` makes of the result in a test's first attempt."""
    seen = []
    job = tenure.job(coordinator, "job")(lambda run: seen.append(use(run.step("charge", lambda _: result, **options))))
    with JobDriver(job) as driver:
        assert driver.run("a").state == "done"
    return seen[0]


@pytest.mark.parametrize("options", [{}, {"at_least_once": True}, {"key_ttl": math.inf}], ids=str)
def test_first_test_fails_at_the_line_that_uses_the_result(
    tenure_local: tenure.Coordinator, options: dict[str, Any]
) -> None:
    with pytest.raises(tenure.NonRetryableError, match=r"'charge'.*a retry would fail here.*type Payment") as raised:
        drive(tenure_local, Payment("a"), lambda payment: payment.id, **options)
    assert any("payment.id" in str(frame.line) for frame in traceback.extract_tb(raised.value.__traceback__))


def test_first_test_fails_for_a_step_with_a_connection(tenure_local: tenure.Coordinator) -> None:
    with contextlib.closing(sqlite3.connect(":memory:")) as db, pytest.raises(tenure.NonRetryableError, match="retry"):
        drive(tenure_local, Payment("a"), lambda payment: payment.id, connection=db)


def test_first_test_gets_a_result_that_a_retry_can_fetch_again(tenure_local: tenure.Coordinator) -> None:
    assert drive(tenure_local, Payment("a"), lambda payment: payment.id, key_ttl=3600) == "a"


@pytest.mark.parametrize(
    "result",
    [mock.Mock(), mock.MagicMock(spec=Payment), mock.sentinel.paid, {"id": mock.Mock()}, [(mock.Mock().id, 1)]],
    ids=["mock", "spec", "sentinel", "in a dict", "in a list"],
)
def test_first_test_gets_a_mock(tenure_local: tenure.Coordinator, result: object) -> None:
    assert drive(tenure_local, result, lambda got: got is result)


def test_first_test_may_ignore_a_result(tenure_local: tenure.Coordinator) -> None:
    assert drive(tenure_local, Payment("a"), lambda payment: payment is not None)


def test_worker_gives_the_first_attempt_the_real_object(tenure_local: tenure.Coordinator) -> None:
    _, seen = retried(tenure_local, Payment("declined"), lambda payment: (type(payment), branch(payment)))
    assert seen == [(Payment, "declined")]


@pytest.mark.parametrize(
    "result",
    [Payment("a"), local_object(), {"id": b""}, [b""], {17: 30}],
    ids=["object", "local", "dict", "list", "key"],
)
def test_result_can_be_logged_in_a_test_and_in_a_retry(
    tenure_local: tenure.Coordinator, result: object, caplog: pytest.LogCaptureFixture
) -> None:
    def log(got: object) -> None:
        logger.warning("charged %s", got)
        logger.warning("charged %r %s", got, 1, extra={"result": got})
        logger.warning(got)

    assert retried(tenure_local, result, log)[0].state == "done"
    caplog.clear()
    drive(tenure_local, result, log)
    assert caplog.text.count("<result of step 'charge', which is not stored>") == 3


def test_error_report_with_local_variables_is_not_a_use(tenure_local: tenure.Coordinator) -> None:
    def report(payment: object) -> None:
        try:
            raise ValueError(payment)
        except ValueError as error:
            "".join(traceback.TracebackException.from_exception(error, capture_locals=True).format())

    assert retried(tenure_local, Payment("a"), report)[0].state == "done"


def test_error_that_contains_the_result_is_the_attempts_error(tenure_local: tenure.Coordinator) -> None:
    def fail(payment: object) -> None:
        raise ValueError(payment)

    state, _ = retried(tenure_local, Payment("a"), fail)
    assert state.error == "ValueError: <result of step 'charge', which is not stored>"


@pytest.mark.parametrize("key_ttl", [0, 100], ids=["permanent", "temporary"])
def test_except_exception_does_not_take_the_fallback(tenure_local: tenure.Coordinator, key_ttl: float) -> None:
    seen = []
    payments = [Payment("a")]

    @tenure.job(tenure_local, "job", **QUICK)
    def job(run: Run) -> None:
        payment = run.step("charge", lambda key: payments.pop(), key_ttl=key_ttl)
        try:
            try:
                seen.append(payment.id)
            finally:
                str(payment)
        except Exception:
            seen.append("fallback")
        if run.attempt == 1:
            raise OSError

    job.run("a")
    state = job.run("a")
    assert (state.state, seen) == ("waiting" if key_ttl else "failed", ["a"])
    assert "could not be stored" in str(state.error)


def test_no_step_follows_a_use_that_a_bare_except_has_caught(tenure_local: tenure.Coordinator) -> None:
    refunds: list[str] = []

    @tenure.aio.job(tenure_local.aio, "job")
    async def job(run: AsyncRun) -> None:
        payment: Any = await run.step("charge", mock.AsyncMock(return_value=Payment("a")))
        with contextlib.suppress(BaseException):
            assert payment.id
        await run.step("refund", mock.AsyncMock(side_effect=refunds.append))

    with JobDriver(job, raise_errors=False) as driver:
        assert (driver.run("a").state, refunds) == ("failed", [])


def test_submitting_a_placeholder_is_a_use(tenure_local: tenure.Coordinator) -> None:
    child = tenure.job(tenure_local, "child")(lambda run, text: None)

    def submit(text: str) -> object:
        with contextlib.suppress(Exception):
            return child.submit("a", text)
        return "fallback"

    state, seen = retried(tenure_local, "x" * 5000, submit)
    assert (state.state, seen) == ("failed", [True])


def test_step_may_pass_on_a_placeholder_inside_its_result(tenure_local: tenure.Coordinator) -> None:
    @tenure.job(tenure_local, "job")
    def job(run: Run) -> None:
        results = [run.step("charge", lambda key: Payment("a"))]
        run.step("pass on", lambda key: {"payments": results})

    with JobDriver(job) as driver:
        assert driver.run("a").state == "done"


@pytest.mark.parametrize(
    "sentinel",
    [object(), Declined, branch, len, ..., DECLINED, dataclasses.MISSING, local_enum(str)],
    ids=["object", "class", "function", "builtin", "ellipsis", "constant", "library's constant", "enum"],
)
def test_sentinel_never_takes_the_wrong_branch(tenure_local: tenure.Coordinator, sentinel: object) -> None:
    state, seen = retried(tenure_local, sentinel, lambda got: got is sentinel)
    assert (state.state, seen) == ("failed", [True])
    with pytest.raises(tenure.NonRetryableError, match="a retry would fail here"):
        drive(tenure_local, sentinel, lambda got: got is sentinel)


@pytest.mark.parametrize("result", [Declined(), PAYMENT], ids=["not a constant", "has attributes"])
def test_other_objects_can_still_be_ignored(tenure_local: tenure.Coordinator, result: object) -> None:
    assert retried(tenure_local, result, lambda got: None)[0].state == "done"
