"""Check that every long-running API uses the same default lease time and renews its lease."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import pytest

import tenure
from tenure import Limit, Supervisor
from tenure.core.limits import RENEWED_LEASE_S
from tenure.testing import FakeCoordinator, eventually


def latch(coordinator: Any, work: Callable[..., object]) -> AbstractContextManager[object]:
    made = tenure.LeaderLatch(coordinator, "name", on_elected=work)
    made.start()
    return made


def job(coordinator: Any, work: Callable[..., object]) -> AbstractContextManager[object]:
    made = tenure.job(coordinator, "name")(work)
    made.submit("a")
    return made


@contextmanager
def limit(coordinator: Any, work: Callable[..., object]) -> Iterator[None]:
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(Limit(coordinator, "name", 1)(work))
        yield
        running.result()


WAYS: dict[str, Callable[[Any, Callable[..., object]], AbstractContextManager[object]]] = {
    "latch": latch,
    "job": job,
    "limit": limit,
    "supervisor": lambda coordinator, work: Supervisor(coordinator, lambda: ["key"], work),
    "schedule": lambda coordinator, work: tenure.scheduled(coordinator, "name", every=0.1)(work),
}


@pytest.mark.parametrize("way", WAYS)
def test_default_lease_is_shared_and_renewed(way: str, tenure_fake: FakeCoordinator) -> None:
    leases, may_end = [], threading.Event()

    def work(*_: object) -> None:
        leases.append(tenure.assert_leader())
        may_end.wait()

    def leads() -> bool:
        # Schedules use the coordinator's clock, so it has to advance.
        tenure_fake.clock.advance(0.1)
        return bool(leases)

    with WAYS[way](tenure_fake, work):
        try:
            eventually(leads, 20.0, "the process becomes the leader")
            tenure_fake.clock.advance(3 * RENEWED_LEASE_S)
            assert (leases[0].lease_time, leases[0].confidence) == (RENEWED_LEASE_S, "held")
        finally:
            may_end.set()
