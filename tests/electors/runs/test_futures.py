"""Tests for behavior specific to ``FutureLeaderElector`` and ``ThreadLeaderElector``.

``tests/contract`` covers the behavior that all electors share.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from typing import Any

import pytest

import tenure
import tenure.electors
import tenure.types
from tenure import ElectionOptions, Lease, NotLeaderError, UsageError
from tenure.electors import FutureLeaderElector, ThreadLeaderElector
from tenure.electors.runs.background import background
from tenure.electors.runs.thread_future import ThreadFuture
from tenure.runtime.thread_pool import ThreadPool, run_in_pool
from tenure.testing import FakeCoordinator
from tests.support import eventually

WITHIN_S = 10.0


@pytest.fixture
def coordinator(tenure_local: Any) -> Any:
    return tenure_local


@pytest.fixture
def threads(coordinator: Any) -> Iterator[Any]:
    with ThreadLeaderElector(coordinator, ElectionOptions(wait_time=20)) as elector:
        yield elector


@pytest.fixture
def futures(coordinator: Any) -> Any:
    return FutureLeaderElector(coordinator, ElectionOptions(wait_time=20))


def done(value: Any = None) -> Future[Any]:
    future: Future[Any] = Future()
    future.set_result(value)
    return future


def raising(error: BaseException) -> Any:
    raise error


def is_free(coordinator: Any) -> bool:
    state = coordinator.state("job", consistent=True)
    return (state.leader, state.waiters) == (None, 0)


@pytest.mark.shows("rule 5", "C9")
def test_cancelled_future_stays_pending_until_work_finishes(coordinator: Any, futures: Any) -> None:
    inner: Future[str] = Future()
    inner.set_running_or_notify_cancel()
    called = threading.Event()

    def begin() -> Future[str]:
        called.set()
        return inner

    outer = futures.run_if_leader("job", begin)
    assert called.wait(WITHIN_S)
    assert outer.cancel()
    assert outer.cancel()
    assert not concurrent.futures.wait([outer], 0.05).done
    assert (outer.done(), outer.cancelled(), is_free(coordinator)) == (False, False, False)
    inner.set_result("a value that nobody gets")
    assert concurrent.futures.wait([outer], WITHIN_S).done
    assert outer.cancelled()
    assert is_free(coordinator)
    with pytest.raises(CancelledError):
        outer.result()


@pytest.mark.parametrize("how", ["cancelled", "revoked"])
@pytest.mark.shows("rule 4")
def test_lease_is_held_until_work_finishes_when_no_thread_can_be_started(
    how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator: Any = FakeCoordinator(real_time=True)
    futures = FutureLeaderElector(coordinator)
    not_a_future = threading.Event()

    class Busy(Future[str]):
        def cancel(self) -> bool:
            not_a_future.set()
            # ``cancel`` runs the future's callbacks, and one of them could raise SystemExit.
            raise SystemExit(3)

    def no_thread(job: object) -> None:
        raise RuntimeError("can't start new thread")

    inner = Busy()
    inner.set_running_or_notify_cancel()
    begun = threading.Event()

    def action() -> Busy:
        begun.set()
        return inner

    outer = futures.run_if_leader("job", action)
    assert begun.wait(WITHIN_S)
    monkeypatch.setattr(background().workers, "submit", no_thread)
    if how == "cancelled":
        outer.cancel()
    else:
        coordinator.revoke("job")
    assert not_a_future.wait(WITHIN_S)
    assert not concurrent.futures.wait([outer], 0.05).done
    assert not is_free(coordinator)
    inner.set_result("a value that nobody gets")
    assert concurrent.futures.wait([outer], WITHIN_S).done
    assert is_free(coordinator)
    coordinator.close(limit=0)


def test_finished_future_cannot_be_cancelled(futures: Any) -> None:
    outer = futures.run_if_leader("job", done, "value")
    assert outer.result(WITHIN_S) == "value"
    assert not outer.cancel()
    assert outer.result() == "value"


@pytest.mark.shows("rule 5")
def test_cancel_just_before_result_is_set_takes_effect() -> None:
    calls: list[str] = []
    late: ThreadFuture[str] = ThreadFuture(lambda _: calls.append("called off"))
    # The work has produced a value, but the future has not received it yet.
    assert late.cancel()
    late._settle(lambda: "value")
    assert (late.cancelled(), late.cancel(), calls) == (True, True, ["called off"])
    over: ThreadFuture[str] = ThreadFuture(lambda _: calls.append("too late"))
    over._settle(lambda: "value")
    assert (over.cancel(), over.result(), calls) == (False, "value", ["called off"])


@pytest.mark.shows("rule 3")
def test_cancelling_inner_future_cancels_outer_future(coordinator: Any, futures: Any) -> None:
    inner: Future[None] = Future()
    outers = [futures.run_if_leader("job", lambda: inner), futures.run_if_leader_result("job", lambda: inner)]
    eventually(lambda: coordinator.state("job").leader, what="the lease is held")
    inner.cancel()
    for outer in outers:
        with pytest.raises(CancelledError):
            outer.result(WITHIN_S)
        assert outer.cancelled()
    assert is_free(coordinator)


@pytest.mark.parametrize("result", [False, True])
@pytest.mark.shows("D7")
def test_future_elector_rejects_action_that_returns_no_future(coordinator: Any, futures: Any, result: bool) -> None:
    async def coroutine() -> None: ...

    def generator() -> Iterator[int]:
        yield 1

    run = futures.run_if_leader_result if result else futures.run_if_leader
    for wrong in (coroutine, generator, 7):
        with pytest.raises(UsageError):
            run("job", wrong)
    makers: list[Callable[[], Any]] = [lambda: 7, lambda: None, coroutine, generator]
    for make in makers:
        with pytest.raises(UsageError, match=r"expects a concurrent\.futures\.Future"):
            run("job", lambda make=make: make()).result(WITHIN_S)
    assert is_free(coordinator)


@pytest.mark.shows("D7")
def test_thread_elector_rejects_returned_future(coordinator: Any, threads: Any) -> None:
    with pytest.raises(UsageError, match="returned a future"):
        threads.run_if_leader("job", Future).result(WITHIN_S)
    assert is_free(coordinator)


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(3), GeneratorExit(), StopIteration(1)])
@pytest.mark.shows("rule 3")
def test_any_exception_reaches_future_without_killing_worker_thread(
    coordinator: Any, futures: Any, threads: Any, error: BaseException
) -> None:
    for elector in (futures, threads):
        for run in (elector.run_if_leader, elector.run_if_leader_result):
            future = run("job", raising, error)
            if run == elector.run_if_leader_result and isinstance(error, Exception):
                assert future.result(WITHIN_S).cause is error
                continue
            with pytest.raises(type(error)) as caught:
                future.result(WITHIN_S)
            assert caught.value is error
    assert futures.run_if_leader("job", done, 1).result(WITHIN_S) == 1
    assert threads.run_if_leader("job", lambda: 1).result(WITHIN_S) == 1
    assert is_free(coordinator)


def test_blocking_done_callback_does_not_delay_other_runs(futures: Any, threads: Any) -> None:
    proceed = threading.Event()
    seen: list[Any] = []

    def nested(_: Any) -> None:
        seen.append(futures.run_if_leader("other", done, "nested").result(WITHIN_S))

    blocked = threads.run_if_leader("job", lambda: 1).to_future()
    blocked.add_done_callback(lambda _: proceed.wait(WITHIN_S))
    futures.run_if_leader("third", done).add_done_callback(nested)
    try:
        assert futures.run_if_leader("job", done, 2).result(WITHIN_S) == 2
        assert threads.run_if_leader("other", lambda: 3).result(WITHIN_S) == 3
        eventually(lambda: seen, WITHIN_S)
    finally:
        proceed.set()
    assert seen == ["nested"]


variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="none")


@pytest.mark.shows("D5")
def test_action_sees_callers_context_and_blocking_lease(coordinator: Any, futures: Any, threads: Any) -> None:
    def action() -> Any:
        lease = tenure.current_lease()
        assert isinstance(lease, Lease)
        assert tenure.assert_leader("job", verify=True) is lease
        assert isinstance(tenure.electors.extend_lease(90), tenure.types.Extended)
        outer = tenure.current_lease("outer")
        seen = variable.get()
        variable.set("changed by the action")
        return lease.token, seen, outer and outer.token

    variable.set("the caller's")
    with tenure.LeaderElector(coordinator).leading("outer") as outer:
        for future in (
            threads.run_if_leader("job", action),
            futures.run_if_leader("job", lambda: done(action())),
        ):
            token, *seen = future.result(WITHIN_S)
            assert token > outer.token
            assert seen == ["the caller's", outer.token]
    assert variable.get() == "the caller's"
    assert tenure.current_lease() is None
    with pytest.raises(NotLeaderError):
        tenure.assert_leader()


def test_waiting_runs_do_not_use_threads(coordinator: Any, threads: Any) -> None:
    with coordinator.acquire("job"):
        before = threading.active_count()
        waiting = [threads.run_if_leader("job", lambda: 1) for _ in range(100)]
        eventually(lambda: coordinator.state("job").waiters == 100, WITHIN_S)
        assert threading.active_count() <= before + 3
        for future in waiting:
            assert future.cancel()
        eventually(lambda: coordinator.state("job").waiters == 0, WITHIN_S)
    for future in waiting:
        with pytest.raises(CancelledError):
            future.result(WITHIN_S)


@pytest.mark.shows("rule 5")
def test_thread_future_can_be_awaited_and_cancelled_from_task(coordinator: Any, threads: Any) -> None:
    async def main() -> None:
        assert await threads.run_if_leader("job", lambda: "value") == "value"
        assert (await threads.run_if_leader_result("job", lambda: None)).value is None
        with pytest.raises(LookupError):
            await threads.run_if_leader("job", raising, LookupError())
        lease = await coordinator.aio.acquire("job")
        waiting = threads.run_if_leader("job", lambda: "never")

        async def wait() -> None:
            await waiting

        task = asyncio.ensure_future(wait())
        # Start the task. On newer Pythons, ``to_thread`` does not yield to the loop if its thread has already finished.
        await asyncio.sleep(0)
        await asyncio.to_thread(eventually, lambda: coordinator.state("job").waiters == 1, WITHIN_S)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert (await coordinator.aio.state("job", consistent=True)).waiters == 0
        await lease.release()

    asyncio.run(main())
    assert is_free(coordinator)


@pytest.mark.shows("D3")
def test_run_finishes_after_awaiting_loop_is_closed(
    coordinator: Any, threads: Any, caplog: pytest.LogCaptureFixture
) -> None:
    proceed = threading.Event()

    async def begin() -> tuple[Any, Any]:
        future = threads.run_if_leader("job", proceed.wait, WITHIN_S)
        steps = future.__await__()
        # Advance the awaitable to its first suspension, like a task that is never resumed.
        next(steps)
        return future, steps

    future, steps = asyncio.run(begin())
    eventually(lambda: coordinator.state("job").leader, WITHIN_S, "the action runs")
    proceed.set()
    assert future.result(WITHIN_S) is True
    assert is_free(coordinator)
    assert not [record for record in caplog.records if record.exc_info]
    steps.close()


def test_closing_coordinator_fails_waiting_runs_and_notifies_running_ones(threads: Any, coordinator: Any) -> None:
    begun = threading.Event()

    def action() -> bool:
        begun.set()
        lease = tenure.current_lease()
        assert lease is not None
        return lease.lost.wait(WITHIN_S)

    running = threads.run_if_leader_result("job", action)
    waiting = threads.run_if_leader("job", lambda: "never")
    assert begun.wait(WITHIN_S)
    eventually(lambda: coordinator.state("job").waiters == 1, WITHIN_S)
    coordinator.close()
    with pytest.raises((tenure.Unavailable, tenure.Indeterminate), match="closed"):
        waiting.result(WITHIN_S)
    assert running.result(WITHIN_S).value is True
    with pytest.raises(UsageError, match="closed"):
        threads.run_if_leader("job", lambda: 1).result(WITHIN_S)


@pytest.mark.parametrize("held", [True, False])
@pytest.mark.parametrize("when", ["before it is begun", "once it is begun"])
@pytest.mark.shows("rule 5")
def test_run_racing_with_close_is_cancelled(
    coordinator: Any, when: str, held: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    elector = ThreadLeaderElector(coordinator, ElectionOptions(wait_time=60))
    begin, ran = elector._begin, threading.Event()

    def overtaken(*args: Any, **kwargs: Any) -> Any:
        # Simulate another thread closing the elector at this moment.
        if when == "before it is begun":
            elector.close()
        future = begin(*args, **kwargs)
        if when == "once it is begun":
            elector.close(limit=0)
        return future

    blocker = coordinator.acquire("job") if held else None
    monkeypatch.setattr(elector, "_begin", overtaken)
    run = elector.run_if_leader("job", ran.set)
    if held:
        with pytest.raises(CancelledError):
            run.result(WITHIN_S)
    elif when == "before it is begun":
        with pytest.raises(CancelledError):
            run.result(WITHIN_S)
        assert not ran.is_set()
    else:
        # The action may have started before ``close`` could cancel it.
        assert not concurrent.futures.wait([run.to_future()], WITHIN_S).not_done
        assert run.to_future().cancelled() or ran.is_set()
    if blocker is not None:
        blocker.release()
    assert is_free(coordinator)


@pytest.mark.shows("C4")
def test_close_cancels_waiting_runs_and_lets_running_ones_finish(coordinator: Any) -> None:
    elector = ThreadLeaderElector(coordinator, ElectionOptions(wait_time=20))
    begun, proceed = threading.Event(), threading.Event()

    def action() -> str:
        begun.set()
        proceed.wait(WITHIN_S)
        return "done"

    running = elector.run_if_leader("job", action)
    assert begun.wait(WITHIN_S)
    waiting = elector.for_tenant("acme").run_if_leader("job", lambda: 1)
    assert waiting.result(WITHIN_S) == 1
    waiting = elector.run_if_leader("job", lambda: 1)
    assert elector.close(limit=0) is False
    with pytest.raises(CancelledError):
        waiting.result(WITHIN_S)
    assert not running.done()
    assert coordinator.acquire("job") is None
    proceed.set()
    assert running.result(WITHIN_S) == "done"
    assert elector.close() is True
    assert is_free(coordinator)
    eventually(lambda: "tenure-elector" not in {thread.name for thread in threading.enumerate()}, WITHIN_S)
    for closed in (elector, elector.for_tenant("acme")):
        with pytest.raises(UsageError, match="closed"):
            closed.run_if_leader("job", lambda: 1)
    with pytest.raises(UsageError, match="limit"):
        elector.close(limit=-1)


@pytest.mark.parametrize("kind", [FutureLeaderElector, ThreadLeaderElector])
def test_action_does_not_start_if_its_lease_was_lost_while_it_waited_for_a_thread(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    async def run_after_loss(pool: ThreadPool, work: Callable[[], None]) -> bool:
        def lose_and_work() -> None:
            tenure_fake.lose("job")
            work()

        return await run_in_pool(pool, lose_and_work)

    monkeypatch.setattr(f"{kind.__module__}.run_in_pool", run_after_loss)
    ran = threading.Event()
    result = kind(tenure_fake).run_if_leader_result("job", ran.set).result(WITHIN_S)
    assert not ran.is_set()
    assert isinstance(result, tenure.LeaseLost)


@pytest.mark.shows("D1")
def test_result_timeout_does_not_cancel_run(threads: Any) -> None:
    proceed = threading.Event()
    future = threads.run_if_leader("job", proceed.wait, WITHIN_S)
    with pytest.raises(concurrent.futures.TimeoutError):
        future.result(0.01)
    assert not future.done()
    proceed.set()
    assert future.result(WITHIN_S) is True
