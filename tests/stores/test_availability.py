"""Leases never stay blocked, and healthy holders keep them. These tests use real PostgreSQL and Redis servers."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
from bench.delay import delayed
from tenure.errors import LossReason
from tenure.stores import Swap, lookup
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.records import WRITES_MAX
from tenure.types import Extended, NotHeld
from tests.stores.support_memory import expire_soon
from tests.stores.support_memory import frequent_renewals as frequent_renewals
from tests.stores.support_servers import Postgres, Redis
from tests.stores.support_writer import stored, writer
from tests.support import eventually
from tests.support.real_time import wait_for_renewal

_namespaces = itertools.count()


@pytest.fixture(scope="module", params=[Postgres, Redis])
def server(request: pytest.FixtureRequest) -> Iterator[Any]:
    with request.param().running() as started:
        yield started


@pytest.fixture
def url(server: Any) -> str:
    return f"{server.url}?grace=0&namespace=test-{next(_namespaces)}"


@contextlib.contextmanager
def distant(server: Any, url: str, round_trip_s: float) -> Iterator[str]:
    address = f"127.0.0.1:{server.port}"
    with delayed(address, round_trip_s) as proxy:
        yield url.replace(address, proxy.address)


def held(coordinator: tenure.Coordinator, name: str = "job", **options: Any) -> tenure.Lease:
    lease = coordinator.acquire(name, **options)
    assert lease is not None
    return lease


def count_requests(url: str, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list to which the size of every subsequent batch is appended."""
    provider, sizes = lookup.find(url).provider, []
    many = provider.many

    def counted(store: Any, requests: Any, timeout: float) -> Any:
        sizes.append(len(requests))
        return many(store, requests, timeout)

    monkeypatch.setattr(provider, "many", counted)
    return sizes


def test_killed_writer_leaves_bounded_pending_writes(server: Any, url: str) -> None:
    with distant(server, url, 0.002) as far:
        with writer(far, "burst", 600.0):
            pass
        (dead,) = stored(url).holders
        assert 0 < len(dead.writes) <= WRITES_MAX
        with tenure.connect(far) as coordinator:
            expire_soon(coordinator)
            with held(coordinator, wait_time=30):
                assert stored(url).unsettled == ()


def test_burst_of_writes_finishes(url: str) -> None:
    async def burst() -> None:
        async with await tenure.aio.connect(url, timeout=60) as coordinator:
            lease = await coordinator.acquire("job", lease_time=30, auto_extend=True)
            assert lease is not None
            # Some writes share a record.
            await asyncio.gather(*(coordinator.records.put(f"key-{n % 900}", b"", lease=lease) for n in range(1000)))
            assert await lease.release()

    asyncio.run(burst())


@pytest.mark.parametrize("force", [False, True])
def test_distant_client_is_not_starved_by_busy_holder(server: Any, url: str, force: bool) -> None:
    with writer(url, "items", 600.0), distant(server, url, 0.02) as far, tenure.connect(far, timeout=30) as coordinator:
        elector = tenure.LeaderElector(coordinator, tenure.ElectionOptions(wait_time=0.1))
        runs: list[int] = []
        tenure.leader_only(elector, "job", failure_mode="run_anyway")(lambda: runs.append(1))()
        assert runs == []
        assert coordinator.revoke("job", force=force) == 1


@pytest.mark.usefixtures("frequent_renewals")
def test_hanging_write_does_not_delay_renewals(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    provider, hanging, over = lookup.find(url).provider, threading.Event(), threading.Event()
    many = provider.many

    def hang_once(store: Any, requests: Any, timeout: float) -> Any:
        if not hanging.is_set() and any(
            isinstance(each, Swap) and each.new and b"hangs" in each.new.value for each in requests
        ):
            hanging.set()
            over.wait(timeout)
            raise TimeoutError
        return many(store, requests, timeout)

    monkeypatch.setattr(provider, "many", hang_once)
    with tenure.connect(f"{url}&max_connections=2", timeout=600) as coordinator, ThreadPoolExecutor(1) as thread:
        lease = held(coordinator, lease_time=60, auto_extend=True)
        writing = thread.submit(coordinator.records.put, "hangs", b"", lease=lease)
        try:
            assert hanging.wait(30)
            wait_for_renewal(lease)
        finally:
            over.set()
        assert writing.result().token == lease.token
        lease.release()


def test_revoked_holder_writes_its_last_checkpoint(url: str) -> None:
    with tenure.connect(url) as coordinator, tenure.connect(url) as operator:
        lease = held(coordinator, lease_time=60, auto_extend=True)
        coordinator.records.put("checkpoint", b"first", lease=lease)
        operator.revoke("job")
        assert isinstance(lease.extend(), NotHeld)
        assert lease.lost.reason is LossReason.REVOKED
        for key in ("checkpoint", "summary"):
            coordinator.records.put(key, b"last", lease=lease)
        lease.release()
        with held(operator), pytest.raises(tenure.FencedError):
            coordinator.records.put("checkpoint", b"late", lease=lease)


def test_concurrent_calls_are_batched(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def burst() -> None:
        async with await tenure.aio.connect(url, timeout=30) as coordinator:
            leases = await asyncio.gather(*(coordinator.acquire(f"job-{number}") for number in range(200)))
            assert all(await asyncio.gather(*(lease.release() for lease in leases if lease)))

    sizes = count_requests(url, monkeypatch)
    asyncio.run(burst())
    assert sum(sizes) >= 400
    assert len(sizes) < sum(sizes) / 3


def test_long_queue_in_one_process_needs_few_requests(server: Any, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def backlog(far: str) -> None:
        async with await tenure.aio.connect(far, timeout=30) as coordinator:

            async def take() -> None:
                lease = await coordinator.acquire("job", wait_time=100)
                assert lease is not None
                assert await lease.release()

            await asyncio.gather(*(take() for _ in range(150)))

    sizes = count_requests(url, monkeypatch)
    with distant(server, url, 0.002) as far:
        asyncio.run(backlog(far))
    assert sum(sizes) < 150 * 8


def test_renewals_in_one_group_are_combined(server: Any, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def crowd(far: str) -> None:
        async with await tenure.aio.connect(far) as coordinator:
            # When the listener connects, it checks every lease that is held. Those reads must not be counted.
            assert await coordinator.ready()
            loop: Any = coordinator.blocking._backend.loop
            loop.post(loop.listen)
            eventually(lambda: loop.listening, 20.0, "the listener is connected")
            taking = (coordinator.acquire("job", max_leaders=100, lease_time=60) for _ in range(100))
            leases = [lease for lease in await asyncio.gather(*taking) if lease]
            assert len({lease.slot for lease in leases}) == 100
            sizes = count_requests(url, monkeypatch)
            assert all(isinstance(each, Extended) for each in await asyncio.gather(*(each.extend() for each in leases)))
            assert all(await asyncio.gather(*(each.release() for each in leases)))
            assert sum(sizes) < 50

    with distant(server, url, 0.02) as far:
        asyncio.run(crowd(far))


def test_late_grant_is_renewed_immediately(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    provider = lookup.find(url).provider
    many = provider.many
    granted_at: list[float] = []

    def slow_grant(store: Any, requests: Any, timeout: float) -> Any:
        if not granted_at and any(isinstance(each, Swap) and each.key == "n/job" for each in requests):
            time.sleep(0.1)
            granted_at.append(coordinator.monotonic())
        return many(store, requests, timeout)

    monkeypatch.setattr(provider, "many", slow_grant)
    # No regular renewal is due during the test, and a grant is late after 0.05 s.
    monkeypatch.setattr(LeaseRules, "renew_every_s", lambda *_: 200.0)
    monkeypatch.setattr("tenure.stores.holding.LATE_GRANT_FRACTION", 0.05 / 200)
    with tenure.connect(url) as coordinator, held(coordinator, lease_time=600, auto_extend=True) as lease:
        wait_for_renewal(lease, since=granted_at[0])
