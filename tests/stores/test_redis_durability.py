"""Tests that runs are submitted only to a Redis that keeps them, unless the URL accepts their loss."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

import pytest

import tenure
from tenure.jobs import Job
from tests.stores.support_accounts import check_leases_and_jobs, redis_account
from tests.stores.support_redis import cluster, sentinel_url, watched
from tests.stores.support_servers import Redis, running
from tests.support import eventually

pytestmark = pytest.mark.shows("V29")

PATIENCE_S = 60.0
WITHOUT_CONFIG = 'rename-command CONFIG ""'

server = running(Redis)


def connect(url: str, parameters: str = "") -> tenure.Coordinator:
    return tenure.connect(f"{url}?grace=0{parameters}", timeout=PATIENCE_S)


def mail(coordinator: tenure.Coordinator) -> Job:
    return tenure.job(coordinator, "mail")(lambda run: None)


def is_accepted(job: Job, id: str) -> bool:
    try:
        return job.submit(id)
    except tenure.UsageError:
        return False


@pytest.mark.parametrize("name", ["redis-server", "valkey-server"])
@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ((), "appendonly to yes"),
        ((WITHOUT_CONFIG, "save 1 1"), "appendonly to yes"),
        (("appendonly yes", "maxmemory 64mb", "maxmemory-policy allkeys-lfu"), "maxmemory-policy to noeviction"),
        (("maxmemory-policy allkeys-lru",), "noeviction.*appendonly to yes"),
    ],
    ids=["default", "snapshots", "eviction", "both"],
)
def test_no_run_is_accepted_that_the_server_would_lose(name: str, settings: tuple[str, ...], advice: str) -> None:
    with Redis(*settings, name=name).running() as own, connect(own.url) as coordinator:
        job = mail(coordinator)
        ways: tuple[Callable[[], object], ...] = (
            lambda: job.submit("a"),
            lambda: job.submit_many([("a",), ("b",)]),
            lambda: coordinator.jobs.submit("mail", "a"),
        )
        for submit in ways:
            with pytest.raises(tenure.UsageError, match=f"{advice}.*durability=memory"):
                submit()
        assert list(coordinator.jobs.runs()) == []


def test_first_request_of_a_lazy_connection_is_refused_too(server: Redis) -> None:
    async def main() -> None:
        async def send(run: object) -> None:
            pass

        async with await tenure.aio.connect(f"{server.url}?grace=0", timeout=PATIENCE_S, wait=False) as coordinator:
            await tenure.aio.job(coordinator, "lazy")(send).submit("a")

    with pytest.raises(tenure.UsageError, match="durability=memory"):
        asyncio.run(main())


def test_accepted_runs_survive_a_kill_of_a_server_that_refuses_config() -> None:
    with Redis("appendonly yes", "maxmemory 64mb", "maxmemory-policy volatile-lru", WITHOUT_CONFIG).running() as own:
        with connect(own.url) as coordinator:
            assert mail(coordinator).submit_many((number,) for number in range(100)) == 100
        own.restart()
        with connect(own.url) as coordinator:
            assert len(list(coordinator.jobs.runs("mail"))) == 100


def test_url_can_accept_the_loss(server: Redis) -> None:
    check_leases_and_jobs(f"{server.url}?grace=0&namespace=accepted&durability=memory", runs=3)


@pytest.mark.parametrize("value", ["disk", "Memory", ""])
def test_other_values_of_the_parameter_are_refused(server: Redis, value: str) -> None:
    with pytest.raises(tenure.UsageError, match="use durability=memory"):
        connect(server.url, f"&durability={value}")


def test_printed_account_can_tell(server: Redis) -> None:
    url = redis_account(server, f"{server.url}?grace=0&namespace=account")
    with tenure.connect(url, timeout=PATIENCE_S) as coordinator, pytest.raises(tenure.UsageError, match="appendonly"):
        mail(coordinator).submit("a")


def test_all_else_works_on_any_server(server: Redis) -> None:
    with connect(server.url, "&namespace=others&durability=memory") as earlier:
        mail(earlier).submit("accepted")
    scheduled, timed = threading.Event(), threading.Event()
    with (
        connect(server.url, "&namespace=others") as coordinator,
        tenure.Lock(coordinator, "lock"),
        tenure.scheduled(coordinator, "scheduled", every=0.1)(lambda due: scheduled.set()),
        tenure.job(coordinator, "timed", every=0.1)(lambda run: timed.set()),
        mail(coordinator) as job,
    ):
        assert scheduled.wait(PATIENCE_S)
        assert timed.wait(PATIENCE_S)
        assert job.run("direct").state == "done"
        eventually(lambda: coordinator.jobs.run("mail", "accepted").state == "done", PATIENCE_S)


def test_corrected_server_is_accepted_without_a_restart_and_stays_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.stores.monitor.REFRESH_S", 0.1)
    with Redis().running() as own, connect(own.url) as coordinator:
        job = mail(coordinator)
        assert not is_accepted(job, "a")
        own.execute("CONFIG", "SET", "appendonly", "yes")
        eventually(lambda: is_accepted(job, "a"), PATIENCE_S)
        own.execute("CONFIG", "SET", "appendonly", "no")
        eventually(lambda: coordinator.promises.warnings, PATIENCE_S)
        assert job.submit("b")


def test_primary_decides_behind_sentinel() -> None:
    with watched() as (primary, _, sentinel):
        check_only_primary_counts(sentinel_url(sentinel), primary)


def test_owner_of_the_slot_decides_in_a_cluster() -> None:
    with cluster() as (empty, full):
        check_only_primary_counts(empty.url, full)


def check_only_primary_counts(url: str, primary: Redis) -> None:
    for appendonly in ("no", "yes"):
        primary.execute("CONFIG", "SET", "appendonly", appendonly)
        with connect(url) as coordinator:
            assert is_accepted(mail(coordinator), "a") == (appendonly == "yes")
