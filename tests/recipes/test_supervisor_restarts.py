"""A key that is not being served is a problem, however often its process is restarted. Time is simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

import tenure
from tenure.electors.reports.unfinished_keys import list_unfinished_keys
from tenure.recipes.supervision import first_calls
from tenure.recipes.supervision.served_key import ServedKey
from tests.electors.leadership.support_simulated import Service, problems_during
from tests.electors.leadership.support_simulated import service as service
from tests.recipes.support_simulated import start

pytestmark = pytest.mark.shows("V9")


async def hangs(key: int) -> None:
    await asyncio.sleep(3600 if key == 0 else 0)


async def raises(key: int) -> None:
    if key == 0:
        raise OSError("the tenant's database is gone")


async def raises_slowly(key: int) -> None:
    await asyncio.sleep(40 if key == 0 else 0)
    await raises(key)


async def works(key: int) -> None:
    pass


@pytest.mark.parametrize(
    ("work", "timeout", "restarts_until_reported"),
    [(hangs, 60, 1), (raises, 60, 1), (raises_slowly, 60, 1), (hangs, 120, 8)],
)
def test_bad_key_is_reported_without_a_gap_until_it_succeeds(
    service: Service, work: Callable[[int], Awaitable[None]], timeout: int, restarts_until_reported: int
) -> None:
    for restart in range(restarts_until_reported + 2):
        close = start(service, work, pause=10, timeout=timeout)
        found = problems_during(service, 115)
        # A single green check would restart the delay of the alert.
        assert restart < restarts_until_reported or "" not in found
        close()
    start(service, works, pause=10, timeout=timeout)
    service.wait(20)
    assert problems_during(service, 30) == {""}


def test_only_a_few_of_many_failing_keys_are_recorded(service: Service) -> None:
    start(service, lambda key: raises(0), keys=100, pause=10)
    service.wait(60)
    records = service.do(list_unfinished_keys(service.coordinator._requests("elections")))
    assert len(records) == first_calls.FAILED_KEYS_MAX


def test_keys_that_are_never_called_are_reported(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lose_the_turn(key: ServedKey, term: object) -> None:
        await asyncio.sleep(5)

    with monkeypatch.context() as overloaded:
        overloaded.setattr(ServedKey, "_call_once", lose_the_turn)
        start(service, works, pause=10, late_after=120)
        assert problems_during(service, 130) == {""}
        service.wait(30)
        assert problems_during(service, 30) == {"unserved"}
    service.wait(20)
    assert problems_during(service, 30) == {""}


@pytest.mark.parametrize("kind", ["quiet", "long pause", "long call"])
def test_quiet_tenants_are_no_problem(service: Service, kind: str) -> None:
    async def quiet(key: int, stop: tenure.aio.StopEvent) -> None:
        while not await stop.wait(60):
            if key == 0:
                tenure.heartbeat()

    async def long_call(key: int) -> None:
        for _ in range(10):
            await asyncio.sleep(30)
            tenure.heartbeat()

    work, pause = {"quiet": (quiet, None), "long pause": (works, 300), "long call": (long_call, 1)}[kind]
    close = start(service, work, pause=pause, late_after=120)
    for _ in range(3):
        assert problems_during(service, 200) == {""}
        closing, close = close, start(service, work, pause=pause, late_after=120)
        service.wait(5)
        closing()


def test_restarts_do_not_always_cut_off_the_same_keys(service: Service) -> None:
    called = set()

    async def work(key: int) -> None:
        called.add(key)
        await asyncio.sleep(2.5)

    for _ in range(12):
        close = start(service, work, keys=12, pause=300, concurrency=1)
        service.wait(22)
        close()
    assert len(called) == 12


def test_long_calls_are_not_reported_when_they_leave_a_replica_that_has_crashed_twice(service: Service) -> None:
    async def long_call(key: int) -> None:
        for _ in range(12):
            await asyncio.sleep(10)
            tenure.heartbeat()

    for _ in range(2):
        start(service, works, pause=1)
        service.wait(5)
        service.processes[-1].kill()
        service.wait(15)
    start(service, long_call, pause=1, timeout=60)
    service.wait(25)
    start(service, long_call, pause=1, timeout=60, host="other")
    assert problems_during(service, 250) == {""}


@pytest.mark.parametrize(("other_keys", "next_host"), [(1, "other"), (0, "broken"), (None, "broken")])
@pytest.mark.parametrize("trial", range(4))
def test_after_a_slow_error_a_sibling_takes_the_key_only_if_no_other_replica_does(
    service: Service, other_keys: int | None, next_host: str, trial: int
) -> None:
    """The other replica lists the key, does not list it, or does not exist. The owner differs between trials."""
    calls: list[str] = []

    def work_on(host: str) -> Callable[[int], Awaitable[None]]:
        async def work(key: int) -> None:
            calls.append(host)
            await (raises_slowly if host == "broken" else works)(key)

        return work

    close = start(service, work_on("broken"), keys=1, host="broken", pause=600)
    service.wait(20)
    for _ in range(trial + 1):
        start(service, work_on("broken"), keys=1, host="broken", pause=600)
    if other_keys is not None:
        start(service, work_on("other"), keys=other_keys, host="other", pause=600)
    close()
    service.wait(20)
    assert calls[:2] == ["broken", next_host]
    assert problems_during(service, 10) == {""}


@pytest.mark.parametrize("trial", range(3))
def test_key_returns_to_a_repaired_replica_if_it_fails_at_once_on_the_other(service: Service, trial: int) -> None:
    repaired_at = service.timeline.now + 100
    successes: list[int] = []

    async def recovers(key: int) -> None:
        await (raises_slowly if service.timeline.now < repaired_at else works)(key)
        successes.append(key)

    start(service, recovers, keys=1, host="slow", pause=10)
    service.wait(20)
    start(service, raises, keys=1, host=f"wrong-password-{trial}", pause=10)
    service.wait(400)
    assert successes


def test_slow_errors_after_a_success_store_no_records(service: Service) -> None:
    """A record would count the failed call as an interrupted one, and any number of keys may fail together."""
    has_worked: set[int] = set()

    async def work(key: int) -> None:
        await (raises_slowly(0) if key in has_worked else works(key))
        has_worked.add(key)

    start(service, work, keys=20, pause=10)
    service.wait(70)
    assert not service.do(list_unfinished_keys(service.coordinator._requests("elections")))


def test_other_replica_gets_only_the_next_chance_after_a_slow_error(service: Service) -> None:
    """New workers of a replica with a wrong password would otherwise always be the first to adopt the key."""
    calls: list[int] = []

    async def fails_once(key: int) -> None:
        calls.append(key)
        await (raises_slowly if len(calls) == 1 else works)(key)

    close = start(service, fails_once, keys=1, host="healthy", pause=10)
    service.wait(20)
    workers = [start(service, raises, keys=1, host="wrong-password", pause=10) for _ in range(4)]
    close()
    start(service, fails_once, keys=1, host="healthy", pause=10)
    for _ in range(4):
        service.wait(15)
        workers.pop(0)()
        workers.append(start(service, raises, keys=1, host="wrong-password", pause=10))
    assert len(calls) > 1
