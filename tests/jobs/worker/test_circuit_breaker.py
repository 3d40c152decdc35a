"""Tests when a worker's circuit breaker opens and closes. ``tests/docs/nights`` has outages on several workers."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.model.breaker import OPENS_AFTER, PAUSE_MAX_S, CircuitBreaker
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import states

pytestmark = pytest.mark.shows("Q13")


def fail(key: str) -> None:
    raise OSError("503")


def refuse(key: str) -> None:
    raise tenure.NotDone(retry_after=3600)


def reject(key: str) -> None:
    raise tenure.Cancel("no such address")


def count_states(fake: FakeCoordinator, function: Callable[[Run], object], runs: int) -> Counter[str]:
    """Return the states of the open runs after everything that can start at once."""
    job = tenure.job(fake, "job")(function)
    job.submit_many((f"{number:03}",) for number in range(runs))
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(0)
    return Counter(states(fake).values())


def test_pauses_grow_to_a_limit_and_end_with_an_answer() -> None:
    breaker, now, pauses = CircuitBreaker(), 0.0, []
    for _ in range(OPENS_AFTER + 7):
        breaker.record("job", "unknown", now)
        pauses.append(breaker.pause_s(now))
        now += pauses[-1]
    assert pauses == [0] * (OPENS_AFTER - 1) + [1, 1, 2, 4, 8, 16, PAUSE_MAX_S, PAUSE_MAX_S]
    breaker.record("job", "answered", now - 1)
    assert (breaker.is_open, breaker.pause_s(now - 1)) == (False, 0)


def test_outage_slows_the_driver_down_until_a_call_succeeds(
    tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "tenure.jobs")
    service: Callable[[str], object] = fail
    job = tenure.job(tenure_fake, "job")(lambda run: run.step("send", service))
    job.submit_many((number,) for number in range(30))
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(1.5)
        (problem,) = tenure_fake.jobs.problems()
        assert problem.message.startswith(f"{OPENS_AFTER + 1} runs are in doubt")
        assert "slowed down on 1 worker" in problem.message
        service = str
        driver.advance(1)
        assert "slowed down" not in tenure_fake.jobs.problems()[0].message
    assert list(states(tenure_fake).values()) == ["in_doubt"] * (OPENS_AFTER + 1)
    assert [caplog.text.count(f"job.circuit_{event} name=job") for event in ("opened", "closed")] == [1, 1]


BETWEEN: dict[str, tuple[Callable[[Run], object], bool]] = {
    "a success": (lambda run: run.step("send", str), False),
    "a permanent refusal": (lambda run: run.step("send", reject), False),
    "a temporary refusal": (lambda run: run.step("send", refuse), True),
    "no call": (lambda run: None, True),
    "a call to a service with keys": (lambda run: run.step("charge", str, key_ttl=60), True),
}


@pytest.mark.parametrize("between", BETWEEN)
def test_only_an_answer_interrupts_the_count(tenure_fake: FakeCoordinator, between: str) -> None:
    other, opens = BETWEEN[between]
    found = count_states(tenure_fake, lambda run: other(run) if int(run.id) % 2 else run.step("send", fail), 30)
    assert found["in_doubt"] == (OPENS_AFTER if opens else 15)


def test_earlier_step_that_succeeds_does_not_hide_the_outage(tenure_fake: FakeCoordinator) -> None:
    found = count_states(tenure_fake, lambda run: [run.step("ship", str), run.step("send", fail)], 30)
    assert found["in_doubt"] == OPENS_AFTER


def test_calls_that_are_safe_to_repeat_are_not_slowed_down(tenure_fake: FakeCoordinator) -> None:
    assert count_states(tenure_fake, lambda run: run.step("send", fail, at_least_once=True), 30) == {"waiting": 30}


def test_calls_with_a_lookup_open_it_but_are_not_in_doubt_yet(tenure_fake: FakeCoordinator) -> None:
    found = count_states(tenure_fake, lambda run: run.step("send", fail, lookup=lambda key: None), 30)
    assert found == {"waiting": OPENS_AFTER, "ready": 30 - OPENS_AFTER}


def test_retries_of_bad_entries_do_not_starve_the_others(tenure_fake: FakeCoordinator) -> None:
    served: list[str] = []

    @tenure.job(tenure_fake, "mail")
    def mail(run: Run, number: int) -> None:
        run.step("send", fail if number < 25 else served.append, lookup=lambda key: None, repeat_after=60)

    tenure.job(tenure_fake, "job", cron="@daily")(lambda run: mail.submit_many((n, n) for n in range(30))).run("a")
    with JobDriver(mail, raise_errors=False) as driver:
        driver.advance(15 * PAUSE_MAX_S)
    assert len(served) == 5
