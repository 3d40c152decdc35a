"""The renewals of a process that holds many leases on a store, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from tenure.runtime.errors import Unavailable
from tenure.stores import renewals
from tenure.stores.holding import MANY_LEASES
from tests.simulation.elections.world import Machines

pytestmark = [pytest.mark.quick, pytest.mark.shows("V41")]


class Holder(Machines):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, on_store=True)
        self.process, self.coordinator = self.connect("holder")
        self.running_max = self.backends[0].loop.sender.limit + 1

    def acquire(self, prefix: str, count: int, lease_time: float = 10) -> list[Any]:
        async def all_at_once() -> list[Any]:
            names = [f"{prefix}/{number}" for number in range(count)]
            return await asyncio.gather(
                *(self.coordinator.acquire(name, lease_time=lease_time, auto_extend=True) for name in names)
            )

        leases: list[Any] = self.complete(self.process.spawn(all_at_once()))
        return leases

    def most_renewals_within(self, seconds: float) -> int:
        most = 0
        waiting = self.process.spawn(asyncio.sleep(seconds))
        while not waiting.done():
            self.timeline.step()
            most = max(most, sum(task.urgent for task in self.backends[0].loop.tasks))
        return most


@pytest.fixture(params=range(4))
def holder(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Holder]:
    monkeypatch.setattr("tenure.stores.holding.BATCH_MAX_REQUESTS", 1)
    with contextlib.closing(Holder(request.param)) as holder:
        yield holder


@pytest.fixture(params=range(4))
def busy_holder(request: pytest.FixtureRequest) -> Iterator[tuple[Holder, list[Any]]]:
    """A holder with so many leases that it renews them together."""
    with contextlib.closing(Holder(request.param)) as holder:
        holder.backends[0].loop.sender._batches = True
        yield holder, holder.acquire("tenant", MANY_LEASES + 44)


def test_many_renewals_share_few_tasks(busy_holder: tuple[Holder, list[Any]]) -> None:
    holder, leases = busy_holder
    assert 0 < holder.most_renewals_within(15) <= len(leases) / 20
    assert not any(each.lost.is_set() for each in leases)


def test_only_the_troubled_leases_of_a_shared_task_are_lost(busy_holder: tuple[Holder, list[Any]]) -> None:
    def execute(process: object, request: Any) -> Any:
        return Unavailable("no") if getattr(request, "key", "") == "n/tenant/1" else working(process, request)

    holder, leases = busy_holder
    server: Any = holder._server
    # Otherwise a notification would report the revocation before the renewal finds it.
    holder.backends[0].loop.changed = lambda key: None
    working, server._execute = server._execute, execute
    process, other = holder.connect("other")
    holder.complete(process.spawn(other.revoke("tenant/200")))
    waiting = process.spawn(other.acquire("tenant/201", wait_time=12))
    holder.most_renewals_within(15)
    assert [each.name for each in leases if each.lost.is_set()] == ["tenant/1", "tenant/200"]
    assert waiting.result() is None


@pytest.mark.full
@pytest.mark.parametrize(
    ("count", "lease_s", "round_trip_s", "cut_off_s", "has_waiters"),
    [(1500, 10, 0.02, 4, False), (600, 3, 0.3, 0, True)],
)
def test_many_leases_survive_dropped_requests_and_writes_of_waiters(
    count: int, lease_s: float, round_trip_s: float, cut_off_s: float, has_waiters: bool
) -> None:
    with contextlib.closing(Holder(2)) as holder:
        server: Any = holder._server
        holder.backends[0].loop.sender._batches = server._batches = True
        leases = holder.acquire("tenant", count, lease_s)
        process, other = holder.connect("other")
        server._network.delay_s = lambda sender: round_trip_s / 2 if sender is holder.process else 0.002
        holder.complete(process.spawn(asyncio.sleep(1.9 if has_waiters else 3)))
        holder.process.cut_off_until = holder.timeline.now + cut_off_s
        for lease in leases if has_waiters else ():
            process.spawn(other.acquire(lease.name, wait_time=100))
        holder.complete(process.spawn(asyncio.sleep(1.5 * lease_s)))
        assert not any(each.lost.is_set() for each in leases)


def test_renewals_that_are_due_together_take_turns_and_all_succeed(holder: Holder) -> None:
    leases = holder.acquire("tenant", 100)
    assert holder.most_renewals_within(30) == holder.running_max
    assert not any(each.lost.is_set() for each in leases)


def test_leases_on_a_failed_shard_do_not_hold_up_the_others(holder: Holder) -> None:
    def execute(process: object, request: Any) -> Any:
        return Unavailable("the shard is down") if "down/" in getattr(request, "key", "") else working(process, request)

    down = holder.acquire("down", 2 * holder.running_max, lease_time=30)
    up = holder.acquire("up", 20)
    server: Any = holder._server
    working, server._execute = server._execute, execute
    holder.most_renewals_within(40)
    assert all(each.lost.is_set() for each in down)
    assert not any(each.lost.is_set() for each in up)


def test_lease_waits_only_for_those_that_expire_no_later() -> None:
    begun: list[str] = []
    queue = renewals.RenewalQueue[str](begun.extend, lambda: 1, lambda fill, is_backlog: fill())
    for lease, deadline in {"hung": 50, "long": 60, "short": 2, "next short": 3}.items():
        queue.add(lease, deadline)
    assert begun == ["hung", "short"]
    queue.make_room("short")
    queue.make_room("short")
    assert begun == ["hung", "short", "next short"]
