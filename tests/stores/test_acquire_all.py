"""``acquire_all`` on a store keeps each name while it waits for the next."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import tenure
from tests.stores.support_memory import coordinator as coordinator
from tests.stores.support_memory import held
from tests.stores.support_memory import url as url
from tests.support import eventually


def waiting_for_b(coordinator: tenure.Coordinator, threads: ThreadPoolExecutor, **options: Any) -> Future[Any]:
    waiting = threads.submit(coordinator.acquire_all, ["b", "a"], **{"wait_time": 10, **options})
    eventually(lambda: coordinator.state("b").waiters == 1, what="it waits for b")
    return waiting


def token_of(coordinator: tenure.Coordinator, name: str) -> int | None:
    leader = coordinator.state(name).leader
    return None if leader is None else leader.token


def test_succeeds_although_its_names_are_never_free(coordinator: tenure.Coordinator) -> None:
    stop = threading.Event()

    def keep_busy(name: str) -> None:
        while not stop.is_set():
            with held(coordinator, name, wait_time=30):
                # Release the name only when somebody is waiting for it.
                eventually(lambda: stop.is_set() or coordinator.state(name).waiters, 30)

    with ThreadPoolExecutor(4) as threads:
        users = [threads.submit(keep_busy, name) for name in "aabb"]
        try:
            eventually(lambda: token_of(coordinator, "a") and token_of(coordinator, "b"))
            for names in ("ab", "ba", "ab"):
                leases = coordinator.acquire_all(list(names), wait_time=10)
                assert leases is not None
                leases.release()
        finally:
            stop.set()
        for user in users:
            user.result()


def test_keeps_a_name_for_longer_than_its_lease_time(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "b"):
            waiting = waiting_for_b(coordinator, threads, lease_time=1)
            token = token_of(coordinator, "a")
            assert coordinator.acquire("a", wait_time=1.3) is None
        assert waiting.result()[1].token == token


def test_lease_times_count_from_the_last_grant(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "b"):
            waiting = waiting_for_b(coordinator, threads, lease_time=6, min_lease_time=0.8)
            assert coordinator.acquire("a", wait_time=1) is None
            released_at = coordinator.monotonic()
        leases = waiting.result()
        assert leases[1].remaining() + coordinator.monotonic() - released_at > 5.7
        leases.release()
        held(coordinator, "a", wait_time=10)
        assert coordinator.monotonic() - released_at > 0.7


def test_frees_its_names_when_the_wait_time_ends(coordinator: tenure.Coordinator) -> None:
    with held(coordinator, "b"):
        assert coordinator.acquire_all(["a", "b"], wait_time=0.1, min_lease_time=60) is None
        assert coordinator.state("b").waiters == 0
        held(coordinator, "a")


def test_starts_again_if_a_name_is_revoked_while_it_waits(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "b"):
            waiting = waiting_for_b(coordinator, threads, lease_time=1)
            revoked = token_of(coordinator, "a")
            assert coordinator.revoke("a") == 1
            eventually(lambda: token_of(coordinator, "a") not in (None, revoked))
        assert waiting.result()[1].token > revoked
