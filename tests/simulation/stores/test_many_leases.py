"""The renewals of a process that holds many leases on a store, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from tenure.runtime.errors import Unavailable
from tenure.stores import renewals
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
    queue = renewals.RenewalQueue[str](begun.append, lambda: 1)
    for lease, deadline in {"hung": 50, "long": 60, "short": 2, "next short": 3}.items():
        queue.add(lease, deadline)
    assert begun == ["hung", "short"]
    queue.make_room("short")
    queue.make_room("short")
    assert begun == ["hung", "short", "next short"]
