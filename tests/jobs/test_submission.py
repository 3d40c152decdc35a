"""Tests ``submit_many``, and the check of a run's arguments at submission."""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import Any
from unittest.mock import Mock

import pytest

import tenure
from tenure.core.backend import Write
from tenure.jobs import adding, definition
from tenure.jobs.storage.access import BackendAccess
from tenure.testing import FakeCoordinator, JobDriver, eventually
from tests.jobs.support_jobs import record_writes, states


def mail(run: Any, address: str, subject: str = "Welcome") -> None:
    pass


def submit_many(coordinator: tenure.Coordinator, entries: Any, *, blocks: bool) -> int:
    if blocks:
        return tenure.job(coordinator, "job")(mail).submit_many(entries)
    return asyncio.run(tenure.aio.job(coordinator, "job")(lambda run, address: asyncio.sleep(0)).submit_many(entries))


def test_each_id_runs_once_with_its_first_arguments(coordinator: tenure.Coordinator) -> None:
    calls = []
    job = tenure.job(coordinator, "job")(lambda run, text="default": calls.append((run.id, text)))
    job.submit("old", "first")
    entries: list[Any] = [("old", "second"), (17, "first"), ["17", "first"], ("bare",)]
    assert job.submit_many(iter(entries)) == 2
    assert job.submit_many([]) == 0
    with job:
        eventually(lambda: len(list(coordinator.jobs.runs("job", state="done"))) == 3, 30)
    assert sorted(calls) == [("17", "first"), ("bare", "default"), ("old", "first")]


def test_time_applies_to_every_run(tenure_local: FakeCoordinator) -> None:
    job, at = tenure.job(tenure_local, "job")(mail), datetime.now(timezone.utc).replace(microsecond=0) + timedelta(1)
    job.submit_many([("a", "ada"), ("b", "bob")], at=at)
    job.submit_many([("c", "cy"), ("d", "di")], delay=60)
    assert states(tenure_local) == dict.fromkeys("abcd", "scheduled")
    assert tenure_local.jobs.run("job", "b").due == at


@pytest.mark.parametrize("blocks", [True, False])
def test_writes_are_concurrent_up_to_the_limit(
    tenure_local: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, blocks: bool
) -> None:
    real, in_flight = BackendAccess._write, [0]

    async def counted(self: BackendAccess, write: Write) -> Any:
        in_flight.append(in_flight[-1] + 1)
        try:
            return await real(self, write)
        finally:
            in_flight.append(in_flight[-1] - 1)

    monkeypatch.setattr(BackendAccess, "_write", counted)
    assert submit_many(tenure_local, [(id, "ada") for id in range(300)], blocks=blocks) == 300
    assert adding.CONCURRENT_WRITES // 2 < max(in_flight) <= adding.CONCURRENT_WRITES


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("ab", "is not a tuple.*'ab'"),
        ((), "is not a tuple"),
        ((1.5, "ada"), r"\(id 1.5\).*run id must be"),
        (("b" * 256, "ada"), r"\(id .*has 256 characters, and the limit is 255"),
        (("b", object()), r"\(id 'b'\).*cannot be stored"),
        (("a",), r"\(id 'a'\).*missing a required argument: 'address'"),
    ],
)
def test_invalid_entry_is_named_before_anything_is_written(
    tenure_local: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, entry: Any, message: str
) -> None:
    written = record_writes(monkeypatch)
    with pytest.raises(tenure.UsageError, match=f"nothing was submitted.*index 1 {message}"):
        tenure.job(tenure_local, "job")(mail).submit_many([("a", "ada"), entry])
    assert written == []


def test_schedule_refuses_submit_many(tenure_local: FakeCoordinator) -> None:
    with pytest.raises(tenure.UsageError, match="is a schedule"):
        tenure.scheduled(tenure_local, "job", every=60)(lambda due: None).submit_many([("a",)])


@pytest.mark.parametrize("blocks", [True, False])
@pytest.mark.parametrize(
    ("accepted", "failure", "raised"),
    [
        (0, tenure.Unavailable, tenure.Unavailable),
        (0, tenure.Indeterminate, tenure.Indeterminate),
        (5, tenure.Unavailable, tenure.Indeterminate),
    ],
)
def test_error_stops_the_submission_and_a_repeat_completes_it(
    tenure_local: FakeCoordinator,
    monkeypatch: pytest.MonkeyPatch,
    blocks: bool,
    accepted: int,
    failure: type[Exception],
    raised: type[Exception],
) -> None:
    real, tried, entries = adding.add_run, [], [(id, "ada") for id in range(100)]

    async def add_run(storage: Any, run: Any) -> bool:
        tried.append(run.id)
        if int(run.id) >= accepted:
            raise failure("the backend is down")
        return await real(storage, run)

    with monkeypatch.context() as patch:
        patch.setattr(adding, "add_run", add_run)
        with pytest.raises(raised, match=f"{'only 5 runs.*' if accepted else ''}the backend is down"):
            submit_many(tenure_local, entries, blocks=blocks)
    assert len(tried) == accepted + 1
    assert submit_many(tenure_local, entries, blocks=blocks) == 100 - accepted


def test_driver_receives_the_runs_that_a_job_submits(tenure_local: FakeCoordinator) -> None:
    calls = []
    child = tenure.job(tenure_local, "child")(lambda run: calls.append(run.id))
    parent = tenure.job(tenure_local, "parent")(lambda run: child.submit_many([("a",), ("b",)]))
    with JobDriver([parent, child]) as driver:
        driver.run("1")
    assert sorted(calls) == ["a", "b"]


@pytest.mark.parametrize(("args", "message"), [((), "0 more: missing.*'address'"), ((1, 2, 3), "3 more: too many")])
def test_arguments_must_fit_the_function(tenure_local: FakeCoordinator, args: tuple[int, ...], message: str) -> None:
    job: Any = tenure.job(tenure_local, "job")(mail)
    with JobDriver(job) as driver:
        for submit in (job.submit, job.run, driver.submit, driver.run):
            with pytest.raises(tenure.UsageError, match=rf"'job'.*\(run, address, subject\).*{message}"):
                submit("a", *args)
    assert states(tenure_local) == {}


def test_each_number_of_arguments_is_checked_until_it_has_fitted(
    tenure_local: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job: Any = tenure.job(tenure_local, "job")(mail)
    monkeypatch.setattr(definition, "misfit", misfit := Mock(wraps=definition.misfit))
    assert job.submit_many([*((number, "a") for number in range(10)), (10, "a", "b"), (11, "a", "b")]) == 12
    assert misfit.call_count == 2
    for _ in range(2):
        with pytest.raises(tenure.UsageError, match=r"index 1 .* too many"):
            job.submit_many([(12, "a"), (13, "a", "b", "c")])


def test_keyword_arguments_are_refused(tenure_local: FakeCoordinator) -> None:
    blocking: Any = tenure.job(tenure_local, "job")(mail)
    awaited: Any = tenure.aio.job(tenure_local, "job")(lambda run, address: asyncio.sleep(0))
    for method in (blocking.submit, blocking.run, awaited.submit, awaited.run):
        with pytest.raises(tenure.UsageError, match=r"address=.*positional"):
            asyncio.run(method("a", address="ada"))


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (mail, {"every": 60}, r"function.*\(run, address, subject\).*with \(run\)"),
        (mail, {"on_error": lambda error: None}, r"on_error=.*with \(run, exception\)"),
    ],
)
def test_function_that_could_never_be_called_is_refused(
    tenure_local: FakeCoordinator, function: Any, options: Any, message: str
) -> None:
    with pytest.raises(tenure.UsageError, match=message):
        tenure.job(tenure_local, "job", **options)(function)


def test_schedule_must_take_its_time(tenure_local: FakeCoordinator) -> None:
    decorator: Any = tenure.scheduled(tenure_local, "job", every=60)
    with pytest.raises(tenure.UsageError, match=r"with \(due\)"):
        decorator(lambda: None)


def test_queued_run_that_does_not_fit_says_so_and_waits_for_other_code(tenure_fake: FakeCoordinator) -> None:
    old = tenure.job(tenure_fake, "job")(lambda run: None)
    old.submit("a")
    with JobDriver(tenure.job(tenure_fake, "job")(mail), raise_errors=False) as driver:
        driver.advance(0)
    run = tenure_fake.jobs.run("job", "a")
    assert run.state == "waiting"
    assert re.search(r"\(run, address, subject\).*0 more.*deploy.*cancel", run.error or "")
    tenure_fake.jobs.retry("job", "a")
    assert old.run("a").state == "done"


def test_type_error_inside_the_function_is_reported_unchanged(tenure_fake: FakeCoordinator) -> None:
    run = tenure.job(tenure_fake, "job")(lambda run, number: len(number)).run("a", 17)
    assert run.error == "TypeError: object of type 'int' has no len()"


def with_address(function: Callable[..., None]) -> Callable[..., None]:
    return functools.wraps(function)(lambda run: function(run, "ada"))


@pytest.mark.parametrize(
    "function",
    [with_address(mail), functools.partial(mail, address="ada"), Mock(), str],
    ids=["decorator", "partial", "mock", "no signature"],
)
def test_function_that_needs_no_arguments_is_accepted(tenure_local: FakeCoordinator, function: Any) -> None:
    assert tenure.job(tenure_local, "job")(function).run("a").state == "done"
