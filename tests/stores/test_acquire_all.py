"""``acquire_all`` on a store keeps each name while it waits for the next."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.providers.sqlite import SqliteStore
from tenure.stores.rules.bodies import NameBody
from tenure.stores.rules.holders import StoredHolder
from tenure.stores.rules.names import NAMES
from tests.stores.support_memory import coordinator as coordinator
from tests.stores.support_memory import frequent_renewals as frequent_renewals
from tests.stores.support_memory import held, lose_next_response, real_swap, run
from tests.stores.support_memory import url as url
from tests.support import eventually

HOUR = 3600


def waiting_for_b(coordinator: tenure.Coordinator, threads: ThreadPoolExecutor, **options: Any) -> Future[Any]:
    waiting = threads.submit(coordinator.acquire_all, ["b", "a"], **{"wait_time": 30, **options})
    eventually(lambda: coordinator.state("b").waiters == 1, what="the caller waits for b")
    return waiting


def token_of(coordinator: tenure.Coordinator, name: str) -> int | None:
    leader = coordinator.state(name).leader
    return None if leader is None else leader.token


def stored(coordinator: tenure.Coordinator, name: str) -> StoredHolder:
    body: NameBody = run(coordinator, lambda backend: backend.documents.get(NameBody, NAMES + name))
    return body.holders[0]


def wait_until_provisional(coordinator: tenure.Coordinator, name: str) -> None:
    eventually(lambda: stored(coordinator, name).stamp.seconds <= 10, what=f"{name} has a short lease")


def test_succeeds_although_its_names_are_never_free(coordinator: tenure.Coordinator) -> None:
    stop = threading.Event()

    def keep_busy(name: str) -> None:
        while not stop.is_set():
            with held(coordinator, name, wait_time=30):
                # Release the lease only when another client is waiting, so that it is never free.
                eventually(lambda: stop.is_set() or coordinator.state(name).waiters, 30)

    with ThreadPoolExecutor(4) as threads:
        users = [threads.submit(keep_busy, name) for name in "aabb"]
        try:
            eventually(lambda: token_of(coordinator, "a") and token_of(coordinator, "b"))
            for names in ("ab", "ba", "ab"):
                leases = coordinator.acquire_all(list(names), wait_time=30)
                assert leases is not None
                leases.release()
        finally:
            stop.set()
        for user in users:
            user.result()


@pytest.mark.usefixtures("frequent_renewals")
def test_renews_earlier_name_while_waiting(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "b"):
            waiting = waiting_for_b(coordinator, threads, lease_time=HOUR)
            token = token_of(coordinator, "a")
            wait_until_provisional(coordinator, "a")
            first = stored(coordinator, "a").stamp.wall
            eventually(lambda: stored(coordinator, "a").stamp.wall > first + 0.2, 30, "a is renewed")
        assert waiting.result()[1].token == token


def test_lease_times_count_from_the_last_grant(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "b"):
            waiting = waiting_for_b(coordinator, threads, lease_time=10, min_lease_time=0.8)
            assert coordinator.acquire("a", wait_time=1) is None
            released_at = coordinator.monotonic()
        leases = waiting.result()
        assert leases[1].remaining() + coordinator.monotonic() - released_at > 9.5
        leases.release()
        held(coordinator, "a", wait_time=30)
        assert coordinator.monotonic() - released_at > 0.7


def test_releases_names_when_wait_time_expires(coordinator: tenure.Coordinator) -> None:
    with held(coordinator, "b"):
        assert coordinator.acquire_all(["a", "b"], wait_time=0.1, min_lease_time=60) is None
        assert coordinator.state("b").waiters == 0
        held(coordinator, "a")


@pytest.mark.usefixtures("frequent_renewals")
def test_starts_over_if_name_is_revoked_while_waiting(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "b"):
            waiting = waiting_for_b(coordinator, threads, lease_time=HOUR)
            revoked = token_of(coordinator, "a")
            assert coordinator.revoke("a") == 1
            eventually(lambda: token_of(coordinator, "a") not in (None, revoked))
        assert waiting.result()[1].token > revoked


def test_requested_options_are_stored_after_a_wait(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "b"):
            waiting = waiting_for_b(coordinator, threads, lease_time=HOUR, min_lease_time=60)
        assert waiting.result()[1].remaining() > HOUR / 2
    first = stored(coordinator, "a")
    assert first.stamp.seconds == pytest.approx(HOUR)
    assert (first.lease_time, first.renew_every) == (HOUR, 0)


def test_does_not_return_a_name_that_was_just_revoked(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "b"):
            waiting = waiting_for_b(coordinator, threads, lease_time=HOUR)
            wait_until_provisional(coordinator, "a")
            revoked = token_of(coordinator, "a")
            assert coordinator.revoke("a", force=True) == 1
        assert waiting.result()[1].token == token_of(coordinator, "a") != revoked


def test_first_name_gets_its_full_lease_time_after_a_later_one_was_lost(coordinator: tenure.Coordinator) -> None:
    with ThreadPoolExecutor(1) as threads:
        with held(coordinator, "c"):
            waiting = threads.submit(coordinator.acquire_all, list("abc"), lease_time=HOUR, wait_time=30)
            eventually(lambda: coordinator.state("c").waiters == 1)
            wait_until_provisional(coordinator, "b")
            assert coordinator.revoke("b", force=True) == 1
        assert waiting.result() is not None
    assert [stored(coordinator, name).stamp.seconds for name in "abc"] == pytest.approx([HOUR] * 3)


def test_confirms_earlier_names_after_a_connection_error(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tenure.connect(url) as operator, ThreadPoolExecutor(1) as threads:
        revoked: list[int | None] = []

        def revoke() -> None:
            revoked.append(token_of(operator, "a"))
            operator.revoke("a", force=True)

        lose_next_response(monkeypatch, NAMES + "b", lambda: threads.submit(revoke).result())
        leases = coordinator.acquire_all(["a", "b"], lease_time=HOUR, timeout=30)
        assert leases is not None
        assert leases[0].token == token_of(operator, "a") != revoked[0]


def test_free_names_cost_one_write_each(coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    keys: list[str] = []

    def swap(store: MemoryStore, key: str, *rest: Any) -> object:
        keys.append(key)
        return real_swap(store, key, *rest)

    monkeypatch.setattr(MemoryStore, "swap", swap)
    assert coordinator.acquire_all(list("abc"), lease_time=HOUR, wait_time=30) is not None
    assert [key for key in keys if key.startswith(NAMES)] == [NAMES + name for name in "abc"]


@pytest.mark.parametrize(
    ("count", "used_by_other", "sizes"),
    [
        (20, 20, [1, 1, 19, *[1] * 19]),
        (20, 1, [1, 1, 19, *[1] * 19]),
        (20, 0, [1] * 20),
        (3, 3, [1] * 6),
    ],
)
def test_names_that_another_process_has_used_are_read_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, used_by_other: int, sizes: list[int]
) -> None:
    names, calls, real = [f"{number:02}" for number in range(count)], list[int](), SqliteStore.many

    def counted(self: SqliteStore, requests: Any, timeout: float) -> Any:
        if requests[0].key.startswith(NAMES):
            calls.append(len(requests))
        return real(self, requests, timeout)

    url = f"sqlite:///{tmp_path}/store.db"
    with tenure.connect(url) as mine, tenure.connect(url) as other:
        for user, used in ((mine, names), (other, names[:used_by_other])):
            for name in used:
                held(user, name).release()
        monkeypatch.setattr(SqliteStore, "many", counted)
        leases = mine.acquire_all(names, lease_time=HOUR)
        assert leases is not None
        with leases:
            assert calls == sizes


@pytest.mark.parametrize("is_taken", [True, False])
def test_name_that_changes_hands_after_it_was_read_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_taken: bool
) -> None:
    taken, real = list[tenure.Lease](), SqliteStore.many

    def change_after_read(self: SqliteStore, requests: Any, timeout: float) -> Any:
        answers = real(self, requests, timeout)
        if len(requests) == 3:
            monkeypatch.undo()
            lease.release()
            if is_taken:
                taken.append(held(other, "c"))
        return answers

    url = f"sqlite:///{tmp_path}/store.db"
    with tenure.connect(url) as mine, tenure.connect(url) as other:
        held(other, "a").release()
        lease = held(other, "z" if is_taken else "c")
        monkeypatch.setattr(SqliteStore, "many", change_after_read)
        leases = mine.acquire_all(list("abcd"))
        assert lease.remaining() <= 0
        assert (leases is None) == is_taken
        assert [name for name in "abcd" if token_of(other, name)] == list("c" if is_taken else "abcd")
        for each in leases or taken:
            each.release()
