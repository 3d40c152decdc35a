"""Tests for ``latch.run``, which runs a function while this process is the leader."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

import tenure
from tenure.electors.runs.background import background
from tenure.testing import FakeCoordinator
from tests.support import eventually

pytestmark = pytest.mark.quick


def test_async_work_is_cancelled_on_loss_and_restarted() -> None:
    async def main(coordinator: FakeCoordinator) -> Any:
        tokens: list[int] = []
        cancelled = asyncio.Event()

        async def work(answer: str) -> str:
            tokens.append(tenure.assert_leader().token)
            if len(tokens) == 1:
                try:
                    coordinator.lose("poller")
                    await asyncio.Event().wait()
                finally:
                    cancelled.set()
            return answer

        latch = tenure.aio.LeaderLatch(coordinator)
        answer = await asyncio.wait_for(latch.run("poller", work, "done"), 20)
        assert cancelled.is_set()
        assert tokens[0] < tokens[1]
        assert not latch.is_leader
        return answer

    with FakeCoordinator() as coordinator:
        assert asyncio.run(main(coordinator)) == "done"
        assert coordinator.state("poller").status == "free"


def test_blocking_work_is_called_again_after_loss() -> None:
    with FakeCoordinator() as coordinator:
        latch = tenure.LeaderLatch(coordinator)
        tokens: list[int] = []

        def work(answer: str) -> str:
            tokens.append(tenure.assert_leader().token)
            if len(tokens) == 1:
                coordinator.lose("poller")
                eventually(lambda: not latch.is_leader, 10, "the latch loses its lease")
            return answer

        assert latch.run("poller", work, "done") == "done"
        assert tokens[0] < tokens[1]
        assert coordinator.state("poller").status == "free"


def test_exception_propagates_after_release() -> None:
    async def breaks() -> None:
        raise OSError("no route")

    async def main(coordinator: tenure.Coordinator) -> None:
        with pytest.raises(OSError, match="no route"):
            await tenure.aio.LeaderLatch(coordinator).run("poller", breaks)

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))
        assert coordinator.state("poller").status == "free"
        with pytest.raises(ZeroDivisionError):
            tenure.LeaderLatch(coordinator).run("poller", lambda: 1 // 0)
        assert coordinator.state("poller").status == "free"


def test_close_holds_lease_until_work_finishes() -> None:
    with tenure.local() as coordinator:
        latch = tenure.LeaderLatch(coordinator)
        states: list[str] = []
        closer = threading.Thread(target=latch.close)

        def work() -> str:
            closer.start()
            eventually(lambda: not latch.is_leader, 10, "the latch starts closing")
            states.append(coordinator.state("poller").status)
            return "ignored"

        assert latch.run("poller", work) is None
        assert states == ["held"]
        assert coordinator.state("poller").status == "free"
        closer.join()


def test_cancelled_run_stops_work_and_releases_lease() -> None:
    async def main(coordinator: tenure.Coordinator) -> list[str]:
        story: list[str] = []
        begun = asyncio.Event()

        async def work() -> None:
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                story.append((await coordinator.aio.state("poller")).status)

        running = asyncio.create_task(tenure.aio.LeaderLatch(coordinator).run("poller", work))
        await begun.wait()
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        return [*story, (await coordinator.aio.state("poller")).status]

    with tenure.local() as coordinator:
        assert asyncio.run(main(coordinator)) == ["held", "free"]


def test_wrong_kind_of_function_is_rejected_before_acquiring() -> None:
    async def coroutine() -> None: ...

    with tenure.local() as coordinator:
        with pytest.raises(tenure.UsageError):
            tenure.LeaderLatch(coordinator).run("poller", coroutine)

        async def main() -> None:
            def function() -> None: ...

            with pytest.raises(tenure.UsageError):
                await tenure.aio.LeaderLatch(coordinator).run("poller", function)  # type: ignore[arg-type]

        asyncio.run(main())
        assert coordinator.state("poller").status == "free"


def test_work_starts_even_if_on_elected_raises() -> None:
    def breaks(lease: Any) -> None:
        raise OSError("no pager")

    async def work() -> str:
        return "done"

    async def main(coordinator: tenure.Coordinator) -> str | None:
        return await asyncio.wait_for(tenure.aio.LeaderLatch(coordinator, on_elected=breaks).run("poller", work), 10)

    with tenure.local() as coordinator:
        assert asyncio.run(main(coordinator)) == "done"
        latch = tenure.LeaderLatch(coordinator, on_elected=breaks)
        closer = threading.Timer(10, latch.close)
        closer.start()
        assert latch.run("poller", lambda: "done") == "done"
        closer.cancel()


def test_work_does_not_start_with_lease_lost_during_on_elected() -> None:
    def tokens_seen(coordinator: FakeCoordinator) -> tuple[list[int], Any]:
        lost: list[int] = []

        def lose_the_first(lease: Any) -> None:
            if not lost:
                lost.append(lease.token)
                coordinator.lose("poller")
                assert lease.lost.wait(10)

        return lost, lose_the_first

    async def main(coordinator: FakeCoordinator) -> None:
        tokens: list[int] = []
        lost, lose_the_first = tokens_seen(coordinator)

        async def work() -> None:
            tokens.append(tenure.assert_leader().token)

        async def elected(lease: Any) -> None:
            await asyncio.to_thread(lose_the_first, lease._for_threads())

        await tenure.aio.LeaderLatch(coordinator, on_elected=elected).run("poller", work)
        assert len(tokens) == 1
        assert tokens > lost

    with FakeCoordinator() as coordinator:
        asyncio.run(main(coordinator))
        tokens: list[int] = []
        lost, lose_the_first = tokens_seen(coordinator)
        tenure.LeaderLatch(coordinator, on_elected=lose_the_first).run(
            "poller",
            lambda: tokens.append(tenure.current_lease().token),  # type: ignore[union-attr]
        )
        assert len(tokens) == 1
        assert tokens > lost


def test_work_runs_once_after_failed_start() -> None:
    broken = [OSError("no node id yet")]

    def node_id() -> str:
        if broken:
            raise broken.pop()
        return "web-1"

    with tenure.local() as coordinator:
        ran: list[str] = []
        latch = tenure.LeaderLatch(coordinator, tenure.ElectionOptions(node_id=node_id))
        with pytest.raises(OSError, match="no node id yet"):
            latch.run("poller", ran.append, "first")
        latch.run("poller", ran.append, "second")
        assert ran == ["second"]


def test_lease_is_held_during_cleanup_despite_repeated_cancellation() -> None:
    """On exit, ``asyncio.run`` cancels all tasks, including those that are already cleaning up."""
    states: list[str] = []

    async def main(coordinator: tenure.Coordinator) -> None:
        begun, cleaning = asyncio.Event(), asyncio.Event()

        async def work() -> None:
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                cleaning.set()
                try:
                    await asyncio.Event().wait()
                finally:
                    for _ in range(50):
                        states.append((await coordinator.aio.state("poller")).status)

        running = asyncio.create_task(tenure.aio.LeaderLatch(coordinator).run("poller", work))
        await begun.wait()
        running.cancel()
        await cleaning.wait()

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))
        assert states == ["held"] * 50
        assert coordinator.state("poller").status == "free"


def test_lease_is_released_if_work_thread_cannot_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(job: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(background().latches, "submit", refuse)
    with tenure.local() as coordinator:
        latch = tenure.LeaderLatch(coordinator)
        closer = threading.Timer(10, latch.close)
        closer.start()
        with pytest.raises(RuntimeError, match="new thread"):
            latch.run("poller", lambda: None)
        closer.cancel()
        assert coordinator.state("poller").status == "free"


def test_close_warns_while_it_waits_for_the_work(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure.electors.leadership.loop.SLOW_STOP_S", 0.0)
    latch = tenure.LeaderLatch(tenure_local)

    def work() -> None:
        latch.close()
        eventually(lambda: "latch.stop_delayed name=poller" in caplog.text, 10.0)

    latch.run("poller", work)
    assert "latch.stop_delayed name=poller" in caplog.text
