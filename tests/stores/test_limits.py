"""Stores under load: bursts, full documents, stalls and sweeping."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

import pytest

import tenure
from tenure.core.index import TAKE_MAX
from tenure.runtime import logs
from tenure.stores import Seen, Swap, holding, lookup
from tenure.stores.backend import StoreBackend
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.rules import sweep
from tenure.stores.rules.bodies import Body, NameBody, RecordBody
from tenure.stores.rules.documents import Draft
from tenure.stores.rules.holders import Stamp, StoredHolder
from tenure.stores.rules.names import NOTES_MAX_BYTES
from tenure.stores.rules.requests import Rule
from tenure.stores.runner import StoreLoop
from tenure.stores.sender import Sender
from tenure.stores.tasks import Task
from tests.stores.support_memory import coordinator as coordinator
from tests.stores.support_memory import frequent_renewals as frequent_renewals
from tests.stores.support_memory import held, lose_next_response, real_swap, run
from tests.stores.support_memory import url as url
from tests.support import eventually
from tests.support.real_time import refusal, wait_for_renewal


def test_timed_out_writes_do_not_accumulate_in_lease(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unanswered(store: MemoryStore, key: str, *rest: Any) -> tuple[bool, Seen]:
        if key.startswith("r/"):
            raise ConnectionResetError
        return real_swap(store, key, *rest)

    lease = held(coordinator, lease_time=600)
    with monkeypatch.context() as outage:
        outage.setattr(MemoryStore, "swap", unanswered)
        refusal(lambda: coordinator.records.put("key", b"", lease=lease, timeout=0.3), "key", tenure.Indeterminate)

    def noted() -> Any:
        lease.extend()
        return run(coordinator, lambda backend: backend.documents.get(NameBody, "n/job")).holders[0].writes

    eventually(lambda: not noted(), 10.0, "the holder has invalidated its own write")


def test_dead_holders_that_fill_a_document_do_not_block_its_name(coordinator: tenure.Coordinator) -> None:
    def fill(draft: Draft[NameBody]) -> None:
        over = Stamp("over", 0.0, 0.0, 0.0)
        draft.body.holders = tuple(
            StoredHolder(str(n), n + 1, n, "dead", 99, 1.0, 0.0, over, "x" * 4000) for n in range(42)
        )

    run(coordinator, lambda backend: backend._rules.names.change("job", fill))
    assert coordinator.acquire("job") is not None


@pytest.mark.parametrize("fenced", [False, True])
@pytest.mark.usefixtures("frequent_renewals")
def test_renewal_does_not_wait_behind_a_burst_of_calls(url: str, monkeypatch: pytest.MonkeyPatch, fenced: bool) -> None:
    deadlines: set[float] = set()

    async def burst() -> None:
        async with await tenure.aio.connect(url, timeout=60) as coordinator:
            lease = await coordinator.acquire("job", lease_time=30, auto_extend=True)
            assert lease is not None

            def slow(store: MemoryStore, key: str, *rest: Any) -> tuple[bool, Seen]:
                # The server is distant until enough renewals have passed, so the burst can last for over ten seconds.
                if len(deadlines) <= 4:
                    time.sleep(0.2)
                if key.startswith("r/"):
                    deadlines.add(lease._state.deadline())
                return real_swap(store, key, *rest)

            monkeypatch.setattr(MemoryStore, "swap", slow)
            under, calls = (lease, 70) if fenced else (None, 280)
            await asyncio.gather(
                *(coordinator.records.put(f"key-{number}", b"", lease=under) for number in range(calls))
            )
            assert await lease.release()

    asyncio.run(burst())
    assert len(deadlines) > 4, "the lease must be renewed several times during the burst"


def test_full_document_does_not_trigger_run_anyway(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    held(coordinator).release()
    monkeypatch.setattr("tenure.stores.rules.grants.GROWTH_MAX_BYTES", 0)
    with pytest.raises(tenure.Unavailable, match="no room for more holders"):
        tenure.leader_only(tenure.LeaderElector(coordinator), "job", failure_mode="run_anyway")(lambda: None)()


def test_sweep_deletes_only_unused_documents(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    free, dead = held(coordinator, "free"), held(coordinator, "dead", lease_time=0.1)
    held(coordinator, "held")
    free.release()
    for key in ("kept", "deleted"):
        coordinator.records.put(key, b"")
    coordinator.records.delete("deleted")
    eventually(lambda: coordinator.state(dead.name).status == "free", 20.0, "one lease has expired")
    store = lookup.find(url).store()
    run(coordinator, lambda backend: sweep.Sweep(backend._rules).run())
    assert len(store.scan("", None, 1.0)[0]) == 6
    monkeypatch.setattr(sweep, "IDLE_S", -1.0)
    run(coordinator, lambda backend: sweep.Sweep(backend._rules).run())
    assert sorted(store.scan("", None, 1.0)[0]) == ["n/held", "r/kept", "swept"]
    assert held(coordinator, "free").token > free.token


def test_sweep_reads_only_deleted_records_if_the_store_has_an_index(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(TAKE_MAX + 11):
        coordinator.records.put(f"record/{number}", b"")
        if number >= 10:
            coordinator.records.delete(f"record/{number}")
    read: list[Body] = []

    def idle(documents: object, body: Body) -> bool:
        read.append(body)
        return True

    monkeypatch.setattr(sweep, "_idle", idle)
    run(coordinator, lambda backend: sweep.Sweep(backend._rules, has_index=True).run())
    assert len(lookup.find(url).store().scan("r/", None, 1.0)[0]) == 10
    assert sum(isinstance(body, RecordBody) for body in read) == TAKE_MAX + 1


def test_sweep_continues_after_an_error(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    held(coordinator).release()
    coordinator.records.put("deleted", b"")
    coordinator.records.delete("deleted")
    monkeypatch.setattr(sweep, "_idle", lambda _, body: not body.at or type(body) is not Body)
    lose_next_response(monkeypatch, "n/")
    assert isinstance(coordinator._backend, StoreBackend)
    one_pass = sweep.Sweep(coordinator._backend._rules)
    run(coordinator, lambda _: one_pass.run())
    assert list(lookup.find(url).store().scan("", None, 1.0)[0]) == ["swept"]


def test_combined_grants_leave_room_for_renewals(coordinator: tenure.Coordinator, url: str) -> None:
    async def crowd() -> list[Any]:
        options: dict[str, Any] = {"max_leaders": 100, "metadata": {"text": "x" * 4000}}
        return await asyncio.gather(
            *(coordinator.aio.acquire("job", **options) for _ in range(60)), return_exceptions=True
        )

    assert 30 < sum(not isinstance(each, tenure.Unavailable) for each in asyncio.run(crowd())) < 60
    assert len(lookup.find(url).store().read("n/job", 1.0).value or b"") < NOTES_MAX_BYTES


def test_stalled_store_gets_only_one_more_connection(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[int] = []
    resume, read = threading.Event(), MemoryStore.read

    def stall(*args: Any) -> Seen:
        calls.append(1)
        resume.wait()
        return read(*args)

    with tenure.connect(url, timeout=30) as coordinator, ThreadPoolExecutor(8) as threads:
        coordinator.records.get("key")
        monkeypatch.setattr(MemoryStore, "read", stall)
        reading = [threads.submit(coordinator.records.get, "key") for _ in range(8)]
        try:
            eventually(lambda: len(calls) > 1, 10.0, "a second connection is tried")
            with pytest.raises(tenure.Unavailable):
                coordinator.records.get("key", timeout=0.3)
            assert len(calls) == 2
        finally:
            resume.set()
        assert [each.result() for each in reading] == [None] * 8


@pytest.mark.parametrize(("processes", "warns"), [(10, False), (90, True)])
def test_group_with_too_many_renewals_is_logged(
    coordinator: tenure.Coordinator,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    processes: int,
    warns: bool,
) -> None:
    def fill(draft: Draft[NameBody]) -> None:
        stamp = Stamp("live", 60.0, time.time() + 60, time.time() + 60)
        draft.body.holders = tuple(
            StoredHolder(str(n), n + 1, n, f"node-{n}", 100, 10.0, 0.0, stamp, renew_every=3.3)
            for n in range(processes)
        )

    monkeypatch.setattr(Sender, "round_trip_s", property(lambda _: 0.02, lambda *_: None), raising=False)
    run(coordinator, lambda backend: backend._rules.names.change("job", fill))
    held(coordinator, max_leaders=100)
    assert logs.flush(20)
    assert ("store.high_contention" in caplog.text) == warns


def test_burst_that_overfills_a_document_gets_the_slots_that_fit(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def crowd() -> list[Any]:
        options: dict[str, Any] = {"max_leaders": 300, "metadata": {"text": "x" * 500}, "timeout": 60}
        return await asyncio.gather(
            *(coordinator.aio.acquire("job", **options) for _ in range(300)), return_exceptions=True
        )

    swaps = []

    def counted(*args: Any) -> tuple[bool, Seen]:
        swaps.append(1)
        return real_swap(*args)

    monkeypatch.setattr(MemoryStore, "swap", counted)
    assert sum(hasattr(each, "token") for each in asyncio.run(crowd())) > 150
    assert len(swaps) < 100


@contextlib.contextmanager
def _blocked_swap(monkeypatch: pytest.MonkeyPatch, wanted: bytes) -> Iterator[tuple[threading.Event, threading.Event]]:
    """Block the next swap that contains ``wanted``.

    The swap sets the first event when it arrives, and continues when the second is set or the block ends.
    """
    arrived, proceed, swap = threading.Event(), threading.Event(), MemoryStore.swap

    def hold(store: MemoryStore, key: str, version: object, new: Any, timeout: float) -> tuple[bool, Seen]:
        if new is not None and wanted in new.value and not arrived.is_set():
            arrived.set()
            proceed.wait()
        return swap(store, key, version, new, timeout)

    monkeypatch.setattr(MemoryStore, "swap", hold)
    try:
        yield arrived, proceed
    finally:
        proceed.set()


def _forbid_overtaking(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Keep queued calls behind a blocked one, however long that takes, until the returned event is set."""
    allowed = threading.Event()
    check_lock = Task._check_lock

    def check_if_allowed(task: Task[Any]) -> None:
        if allowed.is_set():
            check_lock(task)
        else:
            task._timer = task._loop.call_later(0.05, task._check_lock)

    monkeypatch.setattr(Task, "_check_lock", check_if_allowed)
    return allowed


def _waiting(coordinator: tenure.Coordinator, tasks: int) -> None:
    loop = cast(StoreLoop, coordinator._backend.loop)
    eventually(lambda: len(loop.wait_queues["n/job"].tasks) == tasks, 10.0, "the call waits for the key")


@pytest.mark.parametrize("retried", [False, True])
def test_delayed_swap_does_not_grant_to_rejected_client(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, retried: bool
) -> None:
    may_overtake = _forbid_overtaking(monkeypatch)
    lease = held(coordinator, lease_time=600)
    with (
        ThreadPoolExecutor(3) as threads,
        _blocked_swap(monkeypatch, b" extended ") as (extending, extend),
        _blocked_swap(monkeypatch, b" released ") as (releasing, release),
    ):
        threads.submit(lease.extend)
        assert extending.wait(10)
        released = threads.submit(lease.release)
        _waiting(coordinator, 2)
        second = threads.submit(coordinator.acquire, "job", lease_time=600, timeout=20)
        _waiting(coordinator, 3)
        extend.set()
        assert releasing.wait(10)
        if retried:
            swap = MemoryStore.swap

            def refuse_once(*_: object) -> Any:
                monkeypatch.setattr(MemoryStore, "swap", swap)
                raise tenure.Unavailable("too many clients")

            monkeypatch.setattr(MemoryStore, "swap", refuse_once)
        may_overtake.set()
        granted = second.result()
        release.set()
        assert released.result()
    assert [each.token for each in coordinator.leases()] == ([granted.token] if granted else [])


def test_combined_releases_survive_lost_response(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    _forbid_overtaking(monkeypatch)
    leases = [held(coordinator, max_leaders=50) for _ in range(40)]
    with ThreadPoolExecutor(41) as threads, _blocked_swap(monkeypatch, b" extended ") as (extending, extend):
        threads.submit(leases[0].extend)
        assert extending.wait(10)
        releasing = [threads.submit(lease.release) for lease in leases]
        _waiting(coordinator, 41)
        lose_next_response(monkeypatch, "n/")
        extend.set()
        assert all(each.result() for each in releasing)


@pytest.mark.usefixtures("frequent_renewals")
def test_hanging_waiters_do_not_block_renewal(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """All of the waiters' calls hang, and the waiters overtake each other faster than the renewal overtakes them."""
    hanging = threading.Event()
    resume = threading.Event()
    read = MemoryStore.read

    def hang(store: MemoryStore, key: str, timeout: float) -> Seen:
        if sys._getframe(1).f_code.co_name != "swap":
            hanging.set()
            resume.wait()
        return read(store, key, timeout)

    async def main() -> None:
        async with await tenure.aio.connect(f"{url}?max_connections=2", timeout=600) as coordinator:
            lease = await coordinator.acquire("job", lease_time=600, auto_extend=True)
            assert lease is not None
            monkeypatch.setattr(MemoryStore, "read", hang)
            waiters = [asyncio.create_task(coordinator.acquire("job", wait_time=1)) for _ in range(30)]
            try:
                await asyncio.to_thread(hanging.wait, 30)
                renewed = asyncio.create_task(asyncio.to_thread(wait_for_renewal, lease))
                # The waiters must never run out, because that would let the renewal through in any case.
                while not renewed.done():
                    waiters.append(asyncio.create_task(coordinator.acquire("job", wait_time=1)))
                    await asyncio.sleep(0.02)
                await renewed
            finally:
                resume.set()
            await asyncio.gather(*waiters)
            await lease.release()

    def make_urgent(task: Task[Any], lease: object) -> None:
        task.urgent, task.stuck_after_s = True, 0.15

    monkeypatch.setattr("tenure.stores.tasks.STUCK_AFTER_S", 0.05)
    monkeypatch.setattr(holding, "_make_urgent", make_urgent)
    asyncio.run(main())


def test_task_with_many_requests_does_not_starve_others(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    keys, read = [], MemoryStore.read

    def recorded(store: MemoryStore, key: str, timeout: float) -> Seen:
        keys.append(key)
        return read(store, key, timeout)

    def start(backend: StoreBackend) -> Rule[object]:
        backend._holding.spawn("other", lambda _: backend.documents.read("other"))
        return backend.documents.read_all([f"many/{number}" for number in range(32)])

    with tenure.connect(f"{url}?max_connections=1") as coordinator:
        monkeypatch.setattr(MemoryStore, "read", recorded)
        run(coordinator, start)
        eventually(lambda: "other" in keys, 20.0, "the other task has been served")
    assert keys.index("other") < 4


def _keys_sent_beside_a_backlog(url: str, monkeypatch: pytest.MonkeyPatch, losers: int) -> str:
    """Queue ``losers`` tasks whose swap is rejected four times, followed by 20 reads.

    Return the order in which the requests were sent, as a string of "s" for a swap and "r" for a read.
    """
    keys, original = [], StoreLoop._execute

    def recorded(loop: StoreLoop, request: Any, timeout_s: float) -> object:
        if request.key in ("swap", "read"):
            keys.append(request.key[0])
        return original(loop, request, timeout_s)

    def lose(backend: StoreBackend) -> Rule[None]:
        for _ in range(4):
            yield from backend.documents.swap(Swap("swap", "an old version", None))

    def start(backend: StoreBackend) -> Rule[object]:
        for _ in range(losers):
            backend._holding.spawn("loser", lambda _: lose(backend))
        for _ in range(20):
            backend._holding.spawn("backlog", lambda _: backend.documents.read("read"))
        return backend.documents.read("start")

    with tenure.connect(f"{url}?max_connections=1", timeout=30) as coordinator:
        monkeypatch.setattr(StoreLoop, "_execute", recorded)
        run(coordinator, start)
        eventually(lambda: len(keys) == 4 * losers + 20, 10.0, "all requests have been sent")
    return "".join(keys)


def test_retry_of_a_refused_swap_does_not_wait_behind_a_backlog(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert _keys_sent_beside_a_backlog(url, monkeypatch, 1).startswith("srsrsrs")


def test_retries_of_refused_swaps_do_not_starve_other_requests(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "ss" not in _keys_sent_beside_a_backlog(url, monkeypatch, 3).lstrip("s")
