"""Tests for the blocking ``LeaderElector``, using a stub coordinator."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from unittest.mock import create_autospec

import pytest

from tenure import (
    Coordinator,
    Elected,
    ElectionOptions,
    LeaderElector,
    Skipped,
    current_lease,
)
from tenure.core.values import Outcome
from tenure.runtime.errors import (
    CoordinationError,
    Indeterminate,
    LeaseLostError,
    NotLeaderError,
    Unavailable,
    UsageError,
)
from tests.electors.stub_coordinator import StubCoordinator, StubLease, lost_run


def make_elector(options: ElectionOptions | None = None) -> tuple[Any, LeaderElector]:
    coordinator: Any = StubCoordinator()
    return coordinator, LeaderElector(coordinator, options)


def raising(error: BaseException) -> None:
    raise error


def ending(error: BaseException | None) -> None:
    if error is not None:
        raise error


def in_body(elector: LeaderElector, name: str, action: Callable[..., object], *args: object) -> None:
    """Run the action inside a ``with elector.leading(name)`` block."""
    with elector.leading(name):
        action(*args)


def test_arguments_reach_action_and_options_reach_acquire() -> None:
    options = ElectionOptions(
        wait_time=1, lease_time=timedelta(minutes=1), node_id="me", min_lease_time=2, auto_extend=True
    )
    coordinator, elector = make_elector(options)

    def action(*args: int, **kwargs: int) -> object:
        return args, kwargs

    # ``name`` and ``action`` must reach the action even though ``run_if_leader`` has parameters with the same names.
    assert elector.run_if_leader("job", action, 1, 2, name=3, action=4) == ((1, 2), {"name": 3, "action": 4})
    expected = {"wait_time": 1.0, "lease_time": 60.0, "min_lease_time": 2.0, "auto_extend": True}
    assert coordinator.acquired == [
        {**expected, "node_id": "me", "max_leaders": 1, "free_early": True, "metadata": None}
    ]


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (None, Outcome.COMPLETED),
        (ValueError(), Outcome.FAILED),
        (KeyboardInterrupt(), Outcome.CANCELLED),
        (SystemExit(), Outcome.CANCELLED),
        (GeneratorExit(), Outcome.CANCELLED),
        (asyncio.CancelledError(), Outcome.CANCELLED),
    ],
)
@pytest.mark.shows("rule 4")
def test_release_outcome_matches_how_action_ended(error: BaseException | None, outcome: Outcome) -> None:
    coordinator, elector = make_elector()
    for run in (elector.run_if_leader, elector.run_if_leader_result, functools.partial(in_body, elector)):
        raised: BaseException | None = None
        try:
            run("job", ending, error)
        except BaseException as caught:
            raised = caught
        assert raised is (None if run == elector.run_if_leader_result and isinstance(error, Exception) else error)
    assert len(coordinator.outcomes) == 3
    assert set(coordinator.outcomes.values()) == {outcome}
    assert not coordinator.held


@pytest.mark.shows("D8")
def test_release_error_does_not_mask_result_or_exception(caplog: pytest.LogCaptureFixture) -> None:
    coordinator, elector = make_elector()
    coordinator.release_error = Indeterminate("no answer")
    assert elector.run_if_leader("job", lambda: 1) == 1
    with pytest.raises(ValueError, match="mine"):
        elector.run_if_leader("job", raising, ValueError("mine"))
    with pytest.raises(ValueError, match="mine"), elector.leading("job"):
        raise ValueError("mine")
    with elector.leading("job"):
        pass
    assert [record.getMessage().split()[0] for record in caplog.records] == ["lease.release_unconfirmed"] * 4


@pytest.mark.parametrize("error", [Unavailable("no majority"), Indeterminate("no answer"), UsageError("bad name")])
@pytest.mark.shows("rule 6")
def test_acquire_error_is_raised_instead_of_skipping(error: CoordinationError) -> None:
    coordinator, elector = make_elector()
    coordinator.grant = lambda *_: raising(error)
    calls: list[int] = []
    for run in (elector.run_if_leader, elector.run_if_leader_result):
        with pytest.raises(type(error)) as caught:
            run("job", calls.append, 1)
        assert caught.value is error
    with pytest.raises(type(error)), elector.leading("job", optional=True):
        calls.append(1)
    assert calls == []


@pytest.mark.shows("rule 7")
def test_action_does_not_start_if_lease_is_already_lost() -> None:
    coordinator, elector = make_elector()
    coordinator.grant_lost_leases = True
    calls: list[int] = []
    assert elector.run_if_leader_result("job", calls.append, 1) == lost_run(None, None, 1)
    with pytest.raises(LeaseLostError):
        elector.run_if_leader("job2", calls.append, 1)
    with pytest.raises(LeaseLostError), elector.leading("job3"):
        calls.append(1)
    assert calls == []
    assert set(coordinator.outcomes.values()) == {Outcome.NOT_STARTED}


@pytest.mark.shows("rule 7")
def test_lease_lost_result_includes_value_and_cause() -> None:
    coordinator, elector = make_elector()

    def losing(error: Exception | None = None) -> int:
        coordinator.lose("job")
        if error is not None:
            raise error
        return 5

    error = ValueError("late")
    assert elector.run_if_leader_result("job", losing) == lost_run(5, None, 1)
    assert elector.run_if_leader_result("job", losing, error) == lost_run(None, error, 2)
    with pytest.raises(LeaseLostError) as caught:
        elector.run_if_leader("job", losing, error)
    assert caught.value.__cause__ is error
    with pytest.raises(KeyboardInterrupt):
        elector.run_if_leader("job", losing, KeyboardInterrupt())  # type: ignore[arg-type]
    assert set(coordinator.outcomes.values()) == {Outcome.LOST}


@pytest.mark.shows("D8")
def test_lost_lease_does_not_mask_exception_in_leading_block() -> None:
    coordinator, elector = make_elector()

    def losing(error: BaseException | None) -> None:
        coordinator.lose("job")
        ending(error)

    with pytest.raises(ValueError, match="mine"):
        in_body(elector, "job", losing, ValueError("mine"))
    with pytest.raises(LeaseLostError):
        in_body(elector, "job", losing, None)
    assert set(coordinator.outcomes.values()) == {Outcome.LOST}


def test_explicit_release_inside_action_is_not_a_loss() -> None:
    coordinator, elector = make_elector()

    def action() -> str:
        lease: Any = current_lease()
        lease.release(Outcome.FAILED)
        return "value"

    assert elector.run_if_leader_result("job", action) == Elected("value", "fake", 1)
    assert coordinator.outcomes == {1: Outcome.FAILED}


async def coroutine() -> None: ...


@pytest.mark.shows("D7")
def test_coroutine_function_is_rejected_before_acquiring() -> None:
    coordinator, elector = make_elector()
    for run in (elector.run_if_leader, elector.run_if_leader_result):
        with pytest.raises(UsageError, match=r"tenure\.aio\.LeaderElector"):
            run("job", coroutine)
    assert coordinator.acquired == []


@pytest.mark.shows("D7")
def test_returned_coroutine_is_rejected_after_release() -> None:
    coordinator, elector = make_elector()
    for run in (elector.run_if_leader, elector.run_if_leader_result):
        with pytest.raises(UsageError, match=r"tenure\.aio\.LeaderElector"):
            run("job", lambda value: coroutine(), 1)
    assert coordinator.outcomes == {1: Outcome.FAILED, 2: Outcome.FAILED}


def test_on_lost_cancel_is_rejected() -> None:
    with pytest.raises(UsageError, match="on_lost"):
        make_elector(ElectionOptions(on_lost="cancel"))
    make_elector(ElectionOptions(on_lost="signal"))


@pytest.mark.shows("rule 8")
def test_nested_call_is_skipped_and_outer_lease_stays_current() -> None:
    _, elector = make_elector()

    def inner() -> None:
        raise AssertionError("the action must not run")

    def outer() -> tuple[object, Any]:
        skipped = elector.run_if_leader("job", inner)
        return skipped, current_lease("job")

    skipped, lease = elector.run_if_leader("job", outer) or (1, None)
    assert skipped is None
    assert isinstance(lease, StubLease)
    assert current_lease() is None


def test_skipped_names_holder_unless_lookup_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    coordinator, elector = make_elector()
    with elector.leading("job"):
        assert elector.run_if_leader_result("job", int) == Skipped("held", "fake")
        coordinator.state_error = Unavailable("no majority")
        assert elector.run_if_leader_result("job", int) == Skipped("held", None)
    with elector.leading("job"), pytest.raises(NotLeaderError, match="'job'"), elector.leading("job"):
        raise AssertionError("the action must not run")


def test_optional_yields_none_and_releases_nothing() -> None:
    coordinator, elector = make_elector()
    with elector.leading("job") as outer:
        with elector.leading("job", optional=True) as inner:
            assert inner is None
            assert current_lease() is outer
        assert coordinator.held
    assert coordinator.outcomes == {1: Outcome.COMPLETED}


def test_leading_cannot_be_entered_twice() -> None:
    _, elector = make_elector()
    leading = elector.leading("job")
    with leading, pytest.raises(UsageError, match="twice"):
        leading.__enter__()


def test_leading_acquires_nothing_until_entered() -> None:
    coordinator, elector = make_elector()
    elector.leading("job")
    assert coordinator.acquired == []


@pytest.mark.shows("A8")
def test_leading_without_exit_is_released_on_garbage_collection() -> None:
    coordinator, elector = make_elector()
    elector.leading("job").__enter__()
    assert not coordinator.held
    assert current_lease() is None


def test_run_succeeds_when_blocking_release_is_not_allowed() -> None:
    coordinator, elector = make_elector()
    coordinator.release_error = UsageError("this is the I/O thread")
    assert elector.run_if_leader("job", lambda: 1) == 1
    assert not coordinator.held


@pytest.mark.shows("D5")
def test_concurrent_threads_each_see_their_own_lease() -> None:
    coordinator, elector = make_elector()
    barrier = threading.Barrier(8)
    seen: dict[str, bool] = {}

    def action(name: str) -> None:
        barrier.wait(10)
        lease = current_lease()
        seen[name] = lease is not None and lease.name == name and current_lease(name) is lease

    threads = [threading.Thread(target=elector.run_if_leader, args=(str(n), action, str(n))) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(seen) == 8
    assert all(seen.values())
    assert not coordinator.held


def test_user_can_mock_the_whole_coordinator() -> None:
    coordinator = create_autospec(Coordinator, instance=True)
    coordinator.blocking, coordinator.acquire.return_value = coordinator, None
    assert LeaderElector(coordinator).run_if_leader("job", lambda: 1) is None


def test_acquire_can_be_patched_after_first_run(monkeypatch: pytest.MonkeyPatch) -> None:
    coordinator: Any = StubCoordinator()
    elector = LeaderElector(coordinator)
    assert elector.run_if_leader("job", lambda: 1) == 1
    monkeypatch.setattr(coordinator, "acquire", lambda name, **options: None)
    assert elector.run_if_leader("job", lambda: 1) is None
