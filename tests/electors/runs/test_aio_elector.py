"""Tests for ``AsyncLeaderElector``, using a stub coordinator."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from tenure import ActionFailed, Elected, ElectionOptions, Skipped, current_lease
from tenure.core.values import Outcome
from tenure.electors.runs.tasks import AsyncLeaderElector
from tenure.runtime.errors import (
    CoordinationError,
    Indeterminate,
    LeaseLostError,
    NotLeaderError,
    Unavailable,
    UsageError,
)
from tests.electors.stub_coordinator import StubAsyncLease, StubCoordinator, lost_run
from tests.electors.support_tasks import raising, spin_loop, waiting


def make_elector(**options: Any) -> tuple[Any, AsyncLeaderElector]:
    coordinator: Any = StubCoordinator()
    return coordinator, AsyncLeaderElector(coordinator, ElectionOptions(**options))


async def returning(value: object = None) -> object:
    await asyncio.sleep(0)
    return value


def test_arguments_reach_action_and_options_reach_acquire() -> None:
    coordinator, elector = make_elector(wait_time=1, lease_time=60, node_id="me", min_lease_time=2, auto_extend=True)

    async def action(*args: int, **kwargs: int) -> object:
        return args, kwargs

    assert asyncio.run(elector.run_if_leader("job", action, 1, name=2, action=3)) == ((1,), {"name": 2, "action": 3})
    expected = {"wait_time": 1.0, "lease_time": 60.0, "min_lease_time": 2.0, "auto_extend": True}
    assert coordinator.acquired == [
        {**expected, "node_id": "me", "max_leaders": 1, "free_early": True, "metadata": None}
    ]


@pytest.mark.shows("rule 1", "rule 2", "rule 3", "rule 4")
def test_results_and_release_outcomes_match_how_action_ended() -> None:
    coordinator, elector = make_elector()
    error = ValueError("mine")

    async def main() -> None:
        assert await elector.run_if_leader("job", returning, 5) == 5
        assert await elector.run_if_leader_result("job", returning) == Elected(None, "fake", 2)
        with pytest.raises(ValueError, match="mine") as caught:
            await elector.run_if_leader("job", raising, error)
        assert caught.value is error
        assert error.__context__ is None
        assert await elector.run_if_leader_result("job", raising, error) == ActionFailed(error, 4)
        async with elector.leading("job"):
            assert await elector.run_if_leader("job", returning) is None
            assert await elector.run_if_leader_result("job", returning) == Skipped("held", "fake")
            coordinator.state_error = Unavailable("no majority")
            assert await elector.run_if_leader_result("job", returning) == Skipped("held", None)
            with pytest.raises(NotLeaderError, match="'job'"):
                await elector.leading("job").__aenter__()
            async with elector.leading("job", optional=True) as lease:
                assert lease is None

    asyncio.run(main())
    done, failed = Outcome.COMPLETED, Outcome.FAILED
    assert list(coordinator.outcomes.values()) == [done, done, failed, failed, done]


@pytest.mark.shows("D8")
def test_release_error_does_not_mask_result_or_exception(caplog: pytest.LogCaptureFixture) -> None:
    coordinator, elector = make_elector()
    coordinator.release_error = Indeterminate("no answer")

    async def main() -> None:
        assert await elector.run_if_leader("job", returning, 1) == 1
        with pytest.raises(ValueError, match="mine"):
            await elector.run_if_leader("job", raising, ValueError("mine"))
        async with elector.leading("job"):
            pass

    asyncio.run(main())
    ours = [record for record in caplog.records if record.name.startswith("tenure")]
    assert [record.getMessage().split()[0] for record in ours] == ["lease.release_unconfirmed"] * 3


@pytest.mark.parametrize("error", [Unavailable("no majority"), Indeterminate("no answer"), UsageError("bad name")])
@pytest.mark.shows("rule 6")
def test_acquire_error_is_raised_instead_of_skipping(error: CoordinationError) -> None:
    coordinator, elector = make_elector()

    def refuse(*_: object) -> None:
        raise error

    coordinator.grant = refuse
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: elector.run_if_leader("job", returning),
        lambda: elector.run_if_leader_result("job", returning),
        lambda: elector.leading("job", optional=True).__aenter__(),
    ]
    for call in calls:
        with pytest.raises(type(error)) as caught:
            asyncio.run(_awaited(call))
        assert caught.value is error


async def _awaited(call: Callable[[], Awaitable[object]]) -> object:
    return await call()


@pytest.mark.shows("rule 7")
def test_action_does_not_start_if_lease_is_already_lost() -> None:
    coordinator, elector = make_elector()
    coordinator.grant_lost_leases = True

    async def never() -> None:
        raise AssertionError("the action must not run")

    async def main() -> None:
        assert await elector.run_if_leader_result("job", never) == lost_run(None, None, 1)
        with pytest.raises(LeaseLostError):
            await elector.run_if_leader("job2", never)
        with pytest.raises(LeaseLostError):
            await elector.leading("job3").__aenter__()

    asyncio.run(main())
    assert set(coordinator.outcomes.values()) == {Outcome.NOT_STARTED}


async def stubborn(value: object) -> object:
    """Swallow one cancellation and return ``value``."""
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    return value


async def failing_when_cancelled(error: Exception) -> None:
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        raise error from None


@pytest.mark.shows("rule 7", "D4")
def test_lost_lease_cancels_action_and_overrides_result() -> None:
    coordinator, elector = make_elector()
    error = ValueError("late")

    async def ended(action: Callable[..., Coroutine[Any, Any, object]], *args: object) -> object:
        running = asyncio.ensure_future(elector.run_if_leader_result("job", action, *args))
        await spin_loop(8)
        lease = coordinator.held["job"]
        coordinator.lose("job")
        result = await running
        assert lease.lost.watched == 0
        return result

    async def main() -> None:
        assert await ended(waiting) == lost_run(None, None, 1)
        assert await ended(stubborn, 5) == lost_run(5, None, 2)
        assert await ended(failing_when_cancelled, error) == lost_run(None, error, 3)
        with pytest.raises(LeaseLostError) as caught:
            await lost_in(elector.run_if_leader("job", failing_when_cancelled, error), coordinator)
        assert caught.value.__cause__ is error

    asyncio.run(main())
    assert set(coordinator.outcomes.values()) == {Outcome.LOST}


async def lost_in(run: Coroutine[Any, Any, Any], coordinator: Any) -> Any:
    """Start the run, make it lose its lease once the action is waiting, and return its result."""
    running = asyncio.ensure_future(run)
    await spin_loop(8)
    coordinator.lose("job")
    return await running


@pytest.mark.shows("rule 7")
def test_lost_lease_cancels_leading_block() -> None:
    coordinator, elector = make_elector()

    async def body(inside: Coroutine[Any, Any, object]) -> object:
        async with elector.leading("job"):
            return await inside

    async def main() -> None:
        with pytest.raises(LeaseLostError):
            await lost_in(body(waiting()), coordinator)
        # The first block below swallows the cancellation, and the second raises a different exception.
        with pytest.raises(LeaseLostError):
            await lost_in(body(stubborn(5)), coordinator)
        with pytest.raises(ValueError, match="late"):
            await lost_in(body(failing_when_cancelled(ValueError("late"))), coordinator)
        # No cancellation may be left pending on the task.
        await asyncio.sleep(0)

    asyncio.run(main())
    assert set(coordinator.outcomes.values()) == {Outcome.LOST}


@pytest.mark.shows("rule 7")
def test_on_lost_signal_lets_leading_block_continue() -> None:
    coordinator, elector = make_elector(on_lost="signal")

    async def body() -> None:
        async with elector.leading("job") as lease:
            await spin_loop(20)
            assert lease.lost.is_set()

    async def main() -> None:
        with pytest.raises(LeaseLostError):
            await lost_in(body(), coordinator)

    asyncio.run(main())


def plain(value: int = 0) -> int:
    return value


@pytest.mark.shows("D7")
def test_plain_function_is_rejected() -> None:
    coordinator, elector = make_elector()

    async def main() -> None:
        for run in (elector.run_if_leader, elector.run_if_leader_result):
            with pytest.raises(UsageError, match="LeaderElector"):
                await run("job", plain)  # type: ignore[arg-type]
            assert coordinator.acquired == []
        for run in (elector.run_if_leader, elector.run_if_leader_result):
            # A lambda might return an awaitable, so it can only be rejected after it has been called.
            with pytest.raises(UsageError, match="expects an awaitable"):
                await run("job", lambda value: plain(value) + 1, 1)  # type: ignore[arg-type, return-value]

    asyncio.run(main())
    assert coordinator.outcomes == {1: Outcome.FAILED, 2: Outcome.FAILED}


@pytest.mark.shows("D7")
def test_action_may_return_any_awaitable() -> None:
    coordinator, elector = make_elector()

    async def main() -> None:
        assert await elector.run_if_leader("job", lambda: returning(1)) == 1
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(future.set_result, 2)
        assert await elector.run_if_leader("job", lambda: future) == 2

    asyncio.run(main())
    assert coordinator.outcomes == {1: Outcome.COMPLETED, 2: Outcome.COMPLETED}


@pytest.mark.shows("rule 3")
def test_type_error_from_calling_action_propagates() -> None:
    _, elector = make_elector()

    async def main() -> None:
        with pytest.raises(TypeError, match="unexpected"):
            await elector.run_if_leader("job", returning, unexpected=1)  # type: ignore[call-arg]

    asyncio.run(main())


@pytest.mark.shows("D5")
def test_concurrent_tasks_each_see_their_own_lease() -> None:
    coordinator, elector = make_elector()

    async def action(name: str) -> bool:
        good = True
        for _ in range(5):
            await asyncio.sleep(0)
            lease = current_lease()
            good = good and isinstance(lease, StubAsyncLease) and lease.name == name
            good = good and current_lease("no such name") is None
        return good

    async def main() -> None:
        names = [str(number) for number in range(100)]
        found = await asyncio.gather(*(elector.run_if_leader(name, action, name) for name in names))
        assert found == [True] * 100
        assert current_lease() is None

    asyncio.run(main())
    assert not coordinator.held


def test_leading_cannot_be_entered_twice() -> None:
    _, elector = make_elector()

    async def main() -> None:
        leading = elector.leading("job")
        async with leading:
            with pytest.raises(UsageError, match="twice"):
                await leading.__aenter__()

    asyncio.run(main())
