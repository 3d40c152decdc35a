"""A tenant's own trouble: ``NotDone``, ``Cancel``, and what operators see of each key. Time is simulated."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import tenure
from tenure.cli.elections import _details, _table
from tenure.electors.reports import records
from tenure.electors.reports.status import ElectionStatus, read_elections
from tenure.electors.reports.unfinished_keys import list_unfinished_keys
from tenure.health.elections import check_elections
from tenure.recipes.supervision.first_calls import WAITING_KEYS_MAX
from tenure.runtime.steps import without_loop
from tenure.testing import eventually
from tests.electors.leadership.support_simulated import Replica, Service, fail, in_turn, problems_during, succeed
from tests.electors.leadership.support_simulated import service as service
from tests.recipes.support_simulated import start

pytestmark = pytest.mark.shows("V37")

# A slow refresh keeps the simulation short, and nothing may depend on a quick one.
QUIET: dict[str, Any] = {"refresh": 10}


def raising(kind: Callable[..., Exception], *args: object, **options: Any) -> Callable[..., Awaitable[None]]:
    async def work(*_: object) -> None:
        raise kind(*args, **options)

    return work


def throttled(retry_after: object) -> Callable[..., Awaitable[None]]:
    return raising(tenure.NotDone, "HTTP 429", retry_after=retry_after)


def status(service: Service) -> ElectionStatus:
    found: list[ElectionStatus] = service.do(read_elections(service.coordinator))
    return found[0]


def marks(service: Service) -> dict[str, str]:
    return {each.key: each.state for each in status(service).troubled_keys}


def message(service: Service) -> str:
    (problem,) = service.do(check_elections(service.coordinator))
    return str(problem.message)


def stored(service: Service) -> int:
    return len(service.do(list_unfinished_keys(service.coordinator._requests("elections"))))


@pytest.mark.parametrize(
    ("pause", "retry_after", "gaps"),
    [(30, 200, [200, 30]), (100, "20", [20, 100]), (30, 0, [1, 30])],
)
def test_wait_takes_the_place_of_the_pause_and_is_no_problem(
    service: Service, caplog: pytest.LogCaptureFixture, pause: int, retry_after: object, gaps: list[int]
) -> None:
    work = in_turn(throttled(retry_after), succeed)
    replica = Replica(service, work, "supervisor", pause=pause, late_after=10, **QUIET)
    assert problems_during(service, sum(gaps) + 10) == {""}
    assert replica.gaps() == gaps
    assert (marks(service), stored(service), status(service).last_error) == ({}, 0, None)
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


@pytest.mark.parametrize("retry_after", [None, "soon"])
def test_not_done_without_a_time_is_a_failure(service: Service, retry_after: object) -> None:
    Replica(service, throttled(retry_after), "supervisor", pause=300)
    service.wait(15)
    assert service.problems() == ["failing"]


@pytest.mark.parametrize("pause", [5, None])
def test_cancel_is_a_success(service: Service, pause: int | None) -> None:
    work = in_turn(*[fail] * 5, raising(tenure.Cancel, "the account is closed"))
    replica = Replica(service, work, "supervisor", pause=pause)
    service.wait(9)
    assert service.problems() == ["failing"]
    service.wait(30)
    assert problems_during(service, 20) == {""}
    assert (replica.gaps()[-1], marks(service), stored(service)) == (pause or 1, {}, 0)


@pytest.mark.parametrize("pause", [5, None])
@pytest.mark.parametrize("errors", [0, 1])
def test_key_that_always_waits_is_reported_until_it_succeeds(service: Service, pause: int | None, errors: int) -> None:
    work = in_turn(*[throttled(20), *[fail] * errors] * 6, raising(tenure.Cancel))
    replica = Replica(service, work, "supervisor", pause=pause, late_after=50, **QUIET)
    assert problems_during(service, 65) == {""}
    assert marks(service) == {"key": "waiting"}
    service.wait(5)
    assert problems_during(service, 30) == {"unserved"}
    assert marks(service) == {"key": "failing"}
    assert "The key 'key' has raised NotDone" in message(service)
    assert len(set(replica.tokens)) == 1
    service.wait(35)
    assert (service.problems(), marks(service)) == ([], {})


def test_wait_of_zero_does_not_spin_without_a_pause(service: Service) -> None:
    replica = Replica(service, throttled(0), "supervisor", pause=0, **QUIET)
    service.wait(10)
    assert set(replica.gaps()) == {1}


def test_subclass_may_set_the_time_in_any_form(service: Service) -> None:
    class RateLimited(tenure.NotDone):
        def __init__(self, header: Any) -> None:
            self.retry_after = header

    replica = Replica(service, in_turn(raising(RateLimited, "20"), succeed), "supervisor", pause=100, **QUIET)
    service.wait(30)
    assert replica.gaps() == [20]


def test_key_that_is_throttled_everywhere_stays_reported_and_is_not_called_early(service: Service) -> None:
    times = []

    async def work(key: object) -> None:
        times.append(service.timeline.now)
        raise tenure.NotDone(retry_after=60)

    for host in "ab":
        start(service, work, keys=1, host=host, pause=5, late_after=120, **QUIET)
    service.wait(200)
    assert problems_during(service, 700) == {"unserved"}
    assert min(after - before for before, after in itertools.pairwise(times)) >= 59
    assert "has raised NotDone" in message(service)


def test_each_success_allows_a_new_wait(service: Service) -> None:
    Replica(service, in_turn(*[throttled(5), succeed] * 30, fail), "supervisor", pause=0, late_after=10, refresh=60)
    assert problems_during(service, 100) == {""}


@pytest.mark.parametrize("is_killed", [False, True])
def test_restarts_neither_hide_a_waiting_key_nor_report_it_early(service: Service, is_killed: bool) -> None:
    began = service.timeline.now
    while service.timeline.now < began + 280:
        close = start(service, throttled(200), keys=1, host=f"host-{len(service.processes)}", pause=5, late_after=20)
        for _ in range(8):
            service.wait(5)
            elapsed = service.timeline.now - began
            assert 218 < elapsed < 223 or service.problems() == (["unserved"] if elapsed > 220 else [])
        service.processes[-1].kill() if is_killed else close()
    start(service, lambda key: succeed(), keys=1, pause=5)
    service.wait(20)
    assert (service.problems(), stored(service)) == ([], 0)


def test_waiting_keys_hold_up_no_call_no_move_and_no_shutdown(service: Service) -> None:
    calls = Counter[int]()

    async def work(key: int) -> None:
        calls[key] += 1
        if key:
            raise tenure.NotDone(retry_after=3600)

    close = start(service, work, keys=6, pause=1, concurrency=1)
    service.wait(20)
    assert calls.pop(0) > 15
    assert set(calls.values()) == {1}
    start(service, work, keys=6, pause=1, concurrency=1, host="other")
    service.wait(20)
    assert sorted(Counter(each.node_id for each in status(service).leaders).values()) == [3, 3]
    before = service.timeline.now
    close()
    assert service.timeline.now - before < 2
    service.wait(10)
    assert [each.node_id.split(":")[0] for each in status(service).leaders] == ["other"] * 6
    assert [calls[key] for key in range(1, 6)] == [2] * 5
    assert marks(service) == dict.fromkeys("12345", "waiting")
    assert service.problems() == []


def test_many_waiting_keys_are_counted_but_few_are_stored_or_named(service: Service) -> None:
    start(service, throttled(10), keys=150, pause=5, late_after=5)
    service.wait(20)
    assert stored(service) == WAITING_KEYS_MAX
    assert message(service).startswith("150 keys are failing: '0', '1', '10', '100', '101' and 145 more. ")
    assert len(marks(service)) < 150


def test_each_failing_key_is_counted_and_marked(service: Service) -> None:
    async def work(key: int) -> None:
        if key == 10:
            raise tenure.NotDone("HTTP 429", retry_after=600)
        if key == 9:
            await asyncio.sleep(3600)
        if key < 9:
            raise OSError(f"no database\n{key}")

    for host in ("web", "other"):
        start(service, work, keys=20, pause=5, late_after=10, host=host)
    service.wait(40)
    assert message(service).startswith("10 keys are failing: '0', '1', '2', '3', '4' and 5 more. ")
    found = status(service)
    assert "10 keys failing" in _table([found])
    lines = {line.split("(key ")[1].split(",")[0]: line for line in _details(found).splitlines() if "(key " in line}
    for key in range(9):
        assert ") failing: OSError: no database" in lines[str(key)]
        assert lines[str(key)].endswith(str(key))
    assert lines["9"].endswith(") failing: TimeoutError: the call made no progress for 10 s")
    assert lines["10"].endswith("NotDone: HTTP 429")
    assert ") waiting: " in lines["10"]
    assert all(lines[str(key)].endswith("Z)") for key in range(11, 20))


def test_long_reasons_displace_no_election_from_a_report() -> None:
    noise = random.Random(0)

    def entry(name: str) -> records.ElectionEntry:
        keys = tuple(records.ReportedKey(str(key), noise.randbytes(100).hex(), is_failing=True) for key in range(100))
        return records.ElectionEntry(name, "supervisor", active=1, troubled_keys=keys)

    header = records.Header(records.FORMAT, 1.0)
    value = without_loop(records.encoded(header, [entry(str(number)) for number in range(20)]))
    entries = records.ElectionReport(b"", 1, header, value.partition(b"\n")[2]).entries(1.0)
    assert [len(each.troubled_keys) + each.unnamed_failing for each in entries] == [100] * 20


def test_blocking_function_may_raise_both(tenure_local: tenure.Coordinator) -> None:
    calls = {"throttled": 0, "closed": 0}

    def work(key: str) -> None:
        calls[key] += 1
        raise tenure.NotDone(retry_after=3600) if key == "throttled" else tenure.Cancel("closed")

    def election() -> ElectionStatus:
        return without_loop(read_elections(tenure_local))[0]

    with tenure.Supervisor(tenure_local, lambda: list(calls), work, pause=0.01, refresh=0.05, concurrency=1):
        eventually(lambda: calls["throttled"] and calls["closed"] > 10, 60)
        eventually(lambda: election().troubled_keys, 60)
        assert [(each.key, each.state) for each in election().troubled_keys] == [("throttled", "waiting")]
        assert election().last_error is None
    assert calls["throttled"] == 1
