"""Tests for latch edge cases: failing callbacks, closing from a callback, and closed coordinators or event loops.

``tests/contract/test_latch.py`` covers the behavior that depends on the backend.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
import threading
from collections.abc import Generator
from contextlib import closing
from typing import Any

import pytest

import tenure
from tenure import LeaderLatch, UsageError
from tenure._connect_raft import raft_of
from tenure.electors.leadership import loop
from tenure.electors.leadership.campaign import Campaign
from tenure.electors.leadership.latch import AsyncLeaderLatch
from tenure.electors.runs.background import background
from tenure.testing import FakeCoordinator
from tests.electors.support_tasks import spin_loop, waiting
from tests.support import eventually

WITHIN_S = 10.0


def is_free(coordinator: Any) -> bool:
    state = coordinator.state("job", consistent=True)
    return (state.leader, state.waiters) == (None, 0)


@pytest.mark.parametrize("error", [ValueError("mine"), SystemExit(3)])
@pytest.mark.shows("D9", "O16")
def test_latch_leads_again_after_its_callbacks_have_raised(
    error: BaseException, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "PAUSE_S", 0.01)
    tokens: list[int] = []

    def raising(lease: tenure.Lease) -> None:
        tokens.append(lease.token)
        if len(tokens) <= 2:
            raise error

    with tenure.local() as coordinator:
        with LeaderLatch(coordinator, "job", on_elected=raising, on_lost=raising) as latch:
            eventually(lambda: len(tokens) == 3, WITHIN_S)
            assert latch.is_leader
        assert is_free(coordinator)
    assert tokens[0] == tokens[1] < tokens[2]
    assert caplog.text.count("leader.work_failed") == caplog.text.count("latch.callback_failed") == 1


@pytest.mark.shows("D9", "O16")
def test_cancelled_error_in_on_elected_ends_the_term(caplog: pytest.LogCaptureFixture) -> None:
    async def cancelled(_: Any) -> None:
        inner = asyncio.ensure_future(waiting())
        inner.cancel()
        await inner

    async def main(coordinator: Any) -> None:
        async with AsyncLeaderLatch(coordinator, "job", on_elected=cancelled, on_lost=cancelled) as latch:
            await asyncio.to_thread(eventually, lambda: "leader.work_failed" in caplog.text, WITHIN_S)
            assert not latch.closed

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))
        assert is_free(coordinator)
    assert "latch.callback_failed" in caplog.text
    assert "cancelled, but not by tenure" in caplog.text


@pytest.mark.parametrize("ask", ["is_leader", "wait"])
@pytest.mark.shows("D3")
def test_close_does_not_deadlock_with_callback_that_loops_while_leader(ask: str) -> None:
    lost, done = threading.Event(), list[int]()

    def work(_: Any) -> None:
        while latch.is_leader if ask == "is_leader" else latch.wait():
            done.append(1)

    with tenure.local() as coordinator:
        latch = LeaderLatch(coordinator, "job", on_elected=work, on_lost=lambda _: lost.set())
        latch.start()
        assert latch.wait(WITHIN_S)
        closing = threading.Thread(target=latch.close, daemon=True)
        closing.start()
        closing.join(WITHIN_S)
        assert not closing.is_alive(), "close() deadlocked with the callback"
        assert lost.is_set()
        assert is_free(coordinator)


@pytest.mark.shows("D3")
def test_async_close_does_not_deadlock_with_callback_that_loops_while_leader() -> None:
    latch: Any = None

    async def work(_: Any) -> None:
        while latch.is_leader:
            await spin_loop(1)

    async def main(coordinator: Any) -> None:
        nonlocal latch
        latch = AsyncLeaderLatch(coordinator, "job", on_elected=work)
        latch.start()
        assert await latch.wait(WITHIN_S)
        await asyncio.wait_for(latch.close(), WITHIN_S)

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))
        assert is_free(coordinator)


@pytest.mark.parametrize("which", ["on_elected", "on_lost"])
def test_callback_can_close_its_latch(which: str) -> None:
    over = threading.Event()

    def close(_: Any) -> None:
        latch.close()
        over.set()

    callback: dict[str, Any] = {which: close}
    with tenure.local() as coordinator:
        latch = LeaderLatch(coordinator, "job", **callback)
        latch.start()
        if which == "on_lost":
            assert latch.wait(WITHIN_S)
            latch.close()
        assert over.wait(WITHIN_S)
        eventually(lambda: is_free(coordinator), WITHIN_S)
        latch.close()
        assert not latch.wait(0)


@pytest.mark.parametrize("by", ["itself", "its task"])
@pytest.mark.parametrize("which", ["on_elected", "on_lost"])
def test_async_callback_can_close_its_latch(which: str, by: str) -> None:
    async def main(coordinator: Any) -> None:
        over = asyncio.Event()

        async def close(_: Any) -> None:
            await (latch.close() if by == "itself" else asyncio.gather(latch.close()))
            over.set()

        callback: dict[str, Any] = {which: close}
        latch = AsyncLeaderLatch(coordinator, "job", **callback)
        latch.start()
        if which == "on_lost":
            assert await latch.wait(WITHIN_S)
            await latch.close()
        await asyncio.wait_for(over.wait(), WITHIN_S)
        await latch.close()

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))
        assert is_free(coordinator)


@pytest.mark.quick
@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks require Python 3.12")
def test_eager_callback_can_close_its_latch() -> None:
    async def main(coordinator: Any) -> None:
        asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory"))  # noqa: B009
        over = asyncio.Event()

        async def close(_: Any) -> None:
            await latch.close()
            over.set()

        latch = AsyncLeaderLatch(coordinator, "job", on_elected=close)
        latch.start()
        await asyncio.wait_for(over.wait(), WITHIN_S)
        await latch.close()

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))
        assert is_free(coordinator)


def test_closing_coordinator_stops_leading_and_waiting_latches() -> None:
    events: list[str] = []
    coordinator = tenure.local()
    one = LeaderLatch(coordinator, "job", on_lost=lambda lease: events.append("lost"))
    one.start()
    assert one.wait(WITHIN_S)
    other = LeaderLatch(coordinator, "job")
    other.start()
    eventually(lambda: coordinator.state("job").waiters == 1, WITHIN_S)
    coordinator.close()
    assert one.wait(WITHIN_S) is False
    assert other.wait(WITHIN_S) is False
    assert events == ["lost"]
    for latch in (one, other):
        latch.close()


@pytest.mark.shows("D3")
def test_latch_releases_lease_when_event_loop_exits() -> None:
    events: list[str] = []

    async def main(coordinator: Any) -> None:
        latch = AsyncLeaderLatch(coordinator, "job", on_lost=lambda lease: events.append("lost"))
        latch.start()
        assert await latch.wait(WITHIN_S)

    with tenure.local() as coordinator:
        # ``asyncio.run`` cancels the latch's task on exit.
        asyncio.run(main(coordinator))
        assert events == ["lost"]
        eventually(lambda: is_free(coordinator), WITHIN_S)


def test_latch_releases_lease_after_an_internal_error(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def end_term(*args: object, **kwargs: object) -> None:
        raise RuntimeError

    async def main() -> None:
        latch = AsyncLeaderLatch(tenure_fake, "job")
        latch.start()
        assert await latch.wait(WITHIN_S)
        await latch.close()

    monkeypatch.setattr(Campaign, "end_term", end_term)
    asyncio.run(main())
    eventually(lambda: is_free(tenure_fake), WITHIN_S)


@pytest.mark.shows("C4")
def test_waiting_latch_leaves_queue_when_event_loop_exits() -> None:
    async def main(coordinator: Any) -> None:
        latch = AsyncLeaderLatch(coordinator, "job")
        latch.start()
        await asyncio.to_thread(eventually, lambda: coordinator.state("job").waiters == 1, WITHIN_S)

    with tenure.local() as coordinator, tenure.LeaderElector(coordinator).leading("job") as lease:
        asyncio.run(main(coordinator))
        eventually(lambda: coordinator.state("job", consistent=True).waiters == 0, WITHIN_S)
        lease.check()


@pytest.mark.shows("rule 5")
def test_cancelling_wait_does_not_stop_latch() -> None:
    async def main(coordinator: Any) -> None:
        lease = await coordinator.aio.acquire("job")
        async with AsyncLeaderLatch(coordinator, "job") as latch:
            waiting = asyncio.ensure_future(latch.wait())
            await asyncio.sleep(0)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await lease.release()
            assert await latch.wait(WITHIN_S)

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))
        assert is_free(coordinator)


@pytest.mark.shows("rule 5")
def test_wait_cancelled_during_election_raises_cancelled_error() -> None:
    async def main(coordinator: Any) -> None:
        elected = asyncio.Event()

        def cancel(_: Any) -> None:
            waits.cancel()
            elected.set()

        lease = await coordinator.aio.acquire("job")
        async with AsyncLeaderLatch(coordinator, "job", on_elected=cancel) as latch:
            waits = asyncio.ensure_future(latch.wait(WITHIN_S))
            await spin_loop(2)
            await lease.release()
            await asyncio.wait_for(elected.wait(), WITHIN_S)
            with pytest.raises(asyncio.CancelledError):
                await waits

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))


def test_wait_with_zero_timeout_returns_leadership() -> None:
    async def main(coordinator: Any) -> None:
        async with AsyncLeaderLatch(coordinator, "job") as latch:
            assert await latch.wait(WITHIN_S)
            assert await latch.wait(0)
            await latch.close()
            assert not await latch.wait(0)

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))


def test_start_validates_node_id_from_callable(caplog: pytest.LogCaptureFixture) -> None:
    node_ids = ["me", "me", ""]
    with tenure.local() as coordinator:
        with pytest.raises(UsageError, match="node_id"):
            LeaderLatch(coordinator, "job", node_id=lambda: "").start()
        caplog.set_level(logging.WARNING)
        latch = LeaderLatch(coordinator, "job", node_id=iter(node_ids).__next__)
        latch.start()
        assert latch.wait(WITHIN_S)
        assert latch.lease is not None
        assert latch.lease.node_id == "me"
        latch.close()
        assert is_free(coordinator)


@pytest.mark.parametrize(("raised", "error"), [(LookupError("no"), LookupError), (SystemExit(3), UsageError)])
def test_latch_can_be_started_after_failed_start(raised: BaseException, error: type[Exception]) -> None:
    node_ids: list[Any] = [raised, "me"]

    def node_id() -> str:
        first = node_ids.pop(0) if len(node_ids) > 1 else node_ids[0]
        if isinstance(first, BaseException):
            raise first
        return str(first)

    with tenure.local() as coordinator, closing(LeaderLatch(coordinator, "job", node_id=node_id)) as latch:
        with pytest.raises(error):
            latch.start()
        assert not latch.started
        with pytest.raises(UsageError, match="not started"):
            latch.wait(0)
        latch.start()
        assert latch.wait(WITHIN_S)


def test_latch_survives_temporary_node_id_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "PAUSE_S", 0.01)
    node_ids: list[str | None] = ["me", "me", None, "me again"]

    def node_id() -> str:
        text = node_ids.pop(0)
        if text is None:
            raise LookupError("the metadata service is unavailable")
        return text

    with (
        FakeCoordinator(real_time=True) as coordinator,
        LeaderLatch(coordinator, "job", node_id=node_id) as latch,
    ):
        assert latch.wait(WITHIN_S)
        coordinator.lose("job")
        eventually(lambda: latch.lease is not None and latch.lease.node_id == "me again", WITHIN_S)


@pytest.mark.parametrize(
    "where",
    [
        lambda coordinator, work: raft_of(coordinator).dispatcher.post(work),
        lambda coordinator, work: background().call(work),
    ],
    ids=["on the I/O thread", "on the background loop"],
)
@pytest.mark.shows("D5")
def test_latch_closes_when_collected_on_thread_that_cannot_block(where: Any) -> None:
    def steps(coordinator: Any) -> Generator[None, None, None]:
        with LeaderLatch(coordinator, "job") as latch:
            assert latch.wait(WITHIN_S)
            yield

    others = len(background().closers)
    with tenure.local() as coordinator:
        suspended = [steps(coordinator)]
        next(suspended[0])
        left = threading.Event()

        def drop() -> None:
            suspended.clear()
            left.set()

        where(coordinator, drop)
        assert left.wait(WITHIN_S)
        eventually(lambda: is_free(coordinator), WITHIN_S, "the lease is released")
        eventually(lambda: len(background().closers) == others, WITHIN_S, "the latch is unregistered")


@pytest.mark.shows("D1")
def test_interrupted_start_leaves_no_lease_or_waiter() -> None:
    interrupted = threading.Event()
    main = threading.main_thread().ident or 0
    asked: list[None] = []

    def node_id() -> str:
        asked.append(None)
        if len(asked) == 1:
            # Repeat the signal, because one that arrives just before the main thread blocks does not wake it.
            while not interrupted.wait(0.02):
                signal.pthread_kill(main, signal.SIGINT)
        return "me"

    def interrupt(*_: object) -> None:
        if not interrupted.is_set():
            interrupted.set()
            raise KeyboardInterrupt

    before = signal.signal(signal.SIGINT, interrupt)
    try:
        with tenure.local() as coordinator, closing(LeaderLatch(coordinator, "job", node_id=node_id)) as latch:
            with pytest.raises(KeyboardInterrupt):
                latch.start()
            assert not latch.started
            eventually(lambda: is_free(coordinator), WITHIN_S, "there is no holder or waiter")
            latch.start()
            assert latch.wait(WITHIN_S)
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize("field", ["on_elected", "on_lost"])
def test_constructor_rejects_invalid_callback(field: str) -> None:
    wrong: dict[str, Any] = {field: 5}
    unawaited: dict[str, Any] = {field: asyncio.sleep}
    with tenure.local() as coordinator:
        for make in (LeaderLatch, AsyncLeaderLatch):
            with pytest.raises(UsageError, match=f"{field} must be callable, got int"):
                make(coordinator, "job", **wrong)
        with pytest.raises(UsageError, match=f"{field} is a coroutine function"):
            LeaderLatch(coordinator, "job", **unawaited)


@pytest.mark.shows("O15")
def test_another_option_does_not_change_the_lease_time(tenure_fake: FakeCoordinator) -> None:
    with LeaderLatch(tenure_fake, "job", worker_version="1.2") as latch:
        assert latch.wait(WITHIN_S)
        assert latch.lease is not None
        assert latch.lease.lease_time == 10
        assert "1.2" in next(tenure_fake.leases("job")).metadata.values()


@pytest.mark.shows("P10")
def test_with_block_starts_the_latch_and_makes_start_harmless(tenure_local: tenure.Coordinator) -> None:
    with LeaderLatch(tenure_local, "job") as latch:
        assert latch.wait(WITHIN_S)
        latch.start()
    with pytest.raises(UsageError, match="already been started or closed"):
        latch.start()
