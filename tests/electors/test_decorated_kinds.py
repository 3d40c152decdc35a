"""Tests for which functions and electors ``leader_only`` accepts, and which function attributes it preserves."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
import unittest.mock
from collections.abc import Callable
from typing import Any

import pytest

import tenure
import tenure.electors
from tenure import ElectionOptions, LeaderElector, UsageError, leader_only
from tenure.electors.runs.tasks import AsyncLeaderElector, AsyncLeaderGroupElector
from tests.electors.stub_coordinator import StubCoordinator
from tests.electors.support_decorated import OUTAGES, outage, seen


@pytest.fixture
def coordinator() -> Any:
    return StubCoordinator()


class Service:
    elector = LeaderElector(StubCoordinator())  # type: ignore[arg-type]

    @leader_only(elector, "run-{times}")
    def run(self, times: int) -> str | None:
        """Its docstring."""
        lease = tenure.current_lease()
        return lease.name if isinstance(self, Service) and lease is not None else None

    @staticmethod
    @leader_only(elector, "static")
    def static() -> int:
        return 5


def test_decorated_method_keeps_signature_name_and_docstring() -> None:
    assert Service().run(3) == "run-3"
    assert Service.static() == 5
    assert inspect.signature(Service.run) == inspect.signature(inspect.unwrap(Service.run))
    assert list(inspect.signature(Service.run).parameters) == ["self", "times"]
    assert (Service.run.__name__, Service.run.__doc__) == ("run", "Its docstring.")
    call: Callable[[int], str | None] = Service().run
    assert call(times=4) == "run-4"  # type: ignore[call-arg]


def _wrong(*each: Any) -> tuple[Any, ...]:
    return each


class Unsigned:
    __signature__ = "none"

    def __call__(self) -> None: ...


async def _coroutine() -> int:
    return 1


def _plain() -> int:
    return 1


def _steps() -> Any:
    yield 1


async def _async_steps() -> Any:
    yield 1


@pytest.mark.shows("D7")
def test_wrong_kind_of_function_is_rejected_at_decoration(coordinator: Any) -> None:
    blocking: Any = leader_only(LeaderElector(coordinator), "job")
    tasks: Any = leader_only(AsyncLeaderElector(coordinator), "job")
    for wrong in _wrong(
        _coroutine, _async_steps, functools.partial(_coroutine), functools.partial(_async_steps), 7, type
    ):
        with pytest.raises(UsageError):
            blocking(wrong)
    for wrong in _wrong(_plain, _steps, functools.partial(_plain), functools.partial(_steps), 7, _coroutine(), type):
        with pytest.raises(UsageError):
            tasks(wrong)
    methods: list[Any] = [staticmethod, classmethod]
    for decorate, inner in ((blocking, _plain), (tasks, _coroutine)):
        for wrapped in (method(inner) for method in methods):
            with pytest.raises(UsageError, match="below @staticmethod"):
                decorate(wrapped)
    with pytest.raises(UsageError, match=r"signature of .* cannot be inspected"):
        blocking(Unsigned())
    for decorate in (blocking, tasks, leader_only(lambda: LeaderElector(coordinator), "job")):
        for generator in (_steps, _async_steps):
            with pytest.raises(UsageError, match=r"generator function.*with elector\.leading"):
                decorate(generator)


@pytest.mark.shows("D7")
def test_returned_coroutine_generator_or_future_is_rejected_with_or_without_lease(coordinator: Any) -> None:
    future: concurrent.futures.Future[int] = concurrent.futures.Future()
    late: list[Callable[[], Any]] = [_coroutine, _steps, _async_steps, lambda: future]
    for mode in ("raise", "run_anyway"):
        if mode == "run_anyway":
            outage(coordinator, OUTAGES[0])
        for result in (False, True):
            for make in late:
                with pytest.raises(UsageError, match="returned"):
                    leader_only(LeaderElector(coordinator), "job", failure_mode=mode, result=result)(
                        lambda m=make: m()
                    )()
    assert future.cancelled()
    with pytest.raises(UsageError, match="expects an awaitable"):
        asyncio.run(leader_only(AsyncLeaderElector(coordinator), "job", failure_mode="run_anyway")(lambda: 5)())  # type: ignore[arg-type,return-value]
    assert seen() == (None, False)


def test_invalid_elector_and_options_are_rejected_immediately(coordinator: Any) -> None:
    other: list[Any] = [tenure.electors.FutureLeaderElector(coordinator), coordinator, None, LeaderElector]
    for wrong in other:
        with pytest.raises(UsageError, match="leader_only needs an elector, got"):
            leader_only(wrong, "job")
    unknown: list[Any] = ["RAISE", "", None, True, []]
    for mode in unknown:
        with pytest.raises(UsageError, match="failure_mode"):
            leader_only(LeaderElector(coordinator), "job", failure_mode=mode)
    with pytest.raises(UsageError, match="result"):
        leader_only(LeaderElector(coordinator), "job", result=1)  # type: ignore[call-overload]
    with pytest.raises(UsageError, match="lease_time"):
        LeaderElector(coordinator, ElectionOptions(lease_time=0))


@pytest.mark.shows("F1")
def test_decorator_admits_up_to_max_leaders() -> None:
    with tenure.local() as coordinator:
        elector = LeaderElector(coordinator, ElectionOptions(max_leaders=2, wait_time=0))

        @leader_only(elector, "resize")
        def slots(more: int) -> list[int]:
            lease = tenure.current_lease()
            assert lease is not None
            return [lease.slot, *((slots(more - 1) or [-1]) if more else [])]

        assert slots(2) == [0, 1, -1]

        @leader_only(AsyncLeaderGroupElector(coordinator, ElectionOptions(max_leaders=2)), "resize")
        async def slot() -> int | None:
            lease = tenure.current_lease()
            return None if lease is None else lease.slot

        assert asyncio.run(slot()) == 0


def _with_db(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return function("db", *args, **kwargs)

    return call


def test_inner_decorator_may_inject_arguments(coordinator: Any) -> None:
    elector = LeaderElector(coordinator)

    def name(day: str) -> str:
        return f"nightly-{day}"

    for naming, led in (("nightly", "nightly"), (name, "nightly-monday")):

        def work(db: str, day: str) -> Any:
            lease = tenure.current_lease()
            return db, day, lease and lease.name

        report: Any = leader_only(elector, naming)(_with_db(work))
        assert report("monday") == ("db", "monday", led)
        with pytest.raises(TypeError):
            report()

    patched: Any = leader_only(elector, "patched")(unittest.mock.patch("os.getcwd")(lambda getcwd: getcwd))
    assert isinstance(patched(), unittest.mock.Mock)

    # Name templates are bound against the visible signature, so the injected argument shifts ``day`` out of place.
    named: Any = leader_only(elector, "nightly-{day}")(_with_db(lambda db, day: day))
    with pytest.raises(TypeError, match="day"):
        named("monday")


def test_wrong_arguments_are_rejected_before_acquiring(coordinator: Any) -> None:
    plain: Any = leader_only(LeaderElector(coordinator), "job")(_plain)
    cached: Any = leader_only(LeaderElector(coordinator), "job")(functools.lru_cache(_plain))
    for function in (plain, cached):
        with pytest.raises(TypeError):
            function(5)
    assert coordinator.acquired == []
    assert (plain(), cached()) == (1, 1)
