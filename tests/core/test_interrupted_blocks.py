"""An exception from a signal handler does not leave the auto-extended lease of a ``with`` block held."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.values import Outcome
from tenure.electors import AsyncLeaderElector
from tenure.recipes import AsyncLimit, Limit
from tests.core.test_interrupts import CORE, TENURE, TimeLimitError, interrupted_at, is_free
from tests.support import eventually

Form = Callable[[Any], Callable[[], object]]
# Not the logging hook, which asyncio calls while it creates an event loop.
SOURCES = tuple(str(path) for path in Path(TENURE).rglob("*.py") if path.name != "logs.py")


def lease(coordinator: Any) -> Callable[[], object]:
    def run() -> None:
        with coordinator.acquire("job", auto_extend=True):
            pass

    return run


def lease_set(coordinator: Any) -> Callable[[], object]:
    def run() -> None:
        with coordinator.acquire_all(["another", "job"], auto_extend=True):
            pass

    return run


def limit(coordinator: Any) -> Callable[[], object]:
    shared = Limit(coordinator, "job", 1)

    def run() -> None:
        with shared:
            pass

    return run


def limit_decorator(coordinator: Any) -> Callable[[], object]:
    return Limit(coordinator, "job", 1)(lambda: None)


def in_a_task(work: Callable[[], Coroutine[Any, Any, object]]) -> Callable[[], object]:
    return lambda: asyncio.run(work())


async def nothing() -> None:
    pass


def async_lease(coordinator: Any) -> Callable[[], object]:
    async def run() -> None:
        async with await coordinator.aio.acquire("job", auto_extend=True):
            pass

    return in_a_task(run)


def async_lease_set(coordinator: Any) -> Callable[[], object]:
    async def run() -> None:
        async with await coordinator.aio.acquire_all(["another", "job"], auto_extend=True):
            pass

    return in_a_task(run)


def async_leading(coordinator: Any) -> Callable[[], object]:
    elector = AsyncLeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True))

    async def run() -> None:
        async with elector.leading("job"):
            pass

    return in_a_task(run)


def async_elector(coordinator: Any) -> Callable[[], object]:
    elector = AsyncLeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True))
    return in_a_task(lambda: elector.run_if_leader("job", nothing))


def async_limit(coordinator: Any) -> Callable[[], object]:
    shared = AsyncLimit(coordinator, "job", 1)

    async def run() -> None:
        async with shared:
            pass

    return in_a_task(run)


def async_limit_decorator(coordinator: Any) -> Callable[[], object]:
    return in_a_task(AsyncLimit(coordinator, "job", 1)(nothing))


# Python handles signals before the first instruction of a function, where no ``try`` reaches. Each form names the function, if any,
# in which that leaves the lease held.
FORMS: dict[Form, list[str]] = {
    lease: ["__enter__"],
    lease_set: ["__enter__"],
    limit: ["__exit__"],
    limit_decorator: [],
    async_lease: ["__aenter__"],
    async_lease_set: ["__aenter__"],
    async_leading: [],
    async_elector: [],
    async_limit: ["__aexit__"],
    async_limit_decorator: [],
}


@pytest.fixture
def coordinator(monkeypatch: pytest.MonkeyPatch) -> Iterator[tenure.Coordinator]:
    monkeypatch.setattr("tenure.core.lease.ABANDONED_AFTER_S", 0.0)
    with tenure.connect("memory:") as opened:
        # Makes the collections below quick.
        gc.freeze()
        yield opened
        gc.unfreeze()


def left_held(coordinator: tenure.Coordinator) -> bool:
    """Whether a lease is still held when all calls have ended. It is released then."""
    backend: Any = coordinator._backend
    gc.collect()
    # Each call takes a turn of the I/O thread, and an abandoned lease needs two before its release begins.
    for _ in range(3):
        coordinator.state("job")
    eventually(lambda: not backend.loop.tasks)
    left = list(backend.held.leases.values())
    for each in left:
        backend.begin_release(each, Outcome.NOT_STARTED, None)
    eventually(lambda: not list(coordinator.leases()) and is_free(coordinator))
    return bool(left)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("form", [pytest.param(each, marks=[pytest.mark.long] * (each is not lease)) for each in FORMS])
def test_interrupt_leaves_no_lease(coordinator: tenure.Coordinator, form: Form) -> None:
    leaks = set()
    for at in range(1, 2000):
        run = form(coordinator)
        where = interrupted_at(at, run, SOURCES, anywhere=False)
        if not where:
            break
        if left_held(coordinator):
            leaks.add(where)
    assert at > 50
    assert [where.split()[-1] for where in leaks] in ([], FORMS[form]), leaks


def test_interrupted_release_still_releases(coordinator: tenure.Coordinator) -> None:
    for names in (["job"], ["another", "job"]):
        # From the second point on: the first lies before the first instruction of ``release``.
        for at in range(2, 2000):
            leases = coordinator.acquire_all(names, auto_extend=True)
            assert leases is not None
            release = leases.release if len(names) > 1 else leases[0].release
            where = interrupted_at(at, release, (CORE,), anywhere=False, error=TimeLimitError)
            assert not left_held(coordinator), where
            if not where:
                break
        assert at > 10


def test_lease_that_is_never_entered_stays_held_after_an_error(coordinator: tenure.Coordinator) -> None:
    def start() -> None:
        coordinator.acquire("job", auto_extend=True)
        raise TimeLimitError

    with contextlib.suppress(TimeLimitError):
        start()
    assert left_held(coordinator)


def test_entered_lease_stays_held_while_its_block_is_open(coordinator: Any) -> None:
    async def acquire() -> Any:
        return (await coordinator.aio.acquire("job", auto_extend=True)).for_threads()

    with asyncio.run(acquire()):
        gc.collect()
        assert coordinator.acquire("job") is None


def test_block_that_ends_without_exit_is_logged(coordinator: Any, caplog: pytest.LogCaptureFixture) -> None:
    coordinator.acquire("job", auto_extend=True).__enter__()
    eventually(lambda: "lease.block_abandoned name=job" in caplog.text)
    assert not left_held(coordinator)


def test_collected_generator_keeps_its_lease_during_its_clean_up(
    coordinator: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.core.lease.ABANDONED_AFTER_S", 60.0)
    rivals = []

    def steps(cycle: list[object]) -> Iterator[None]:
        with coordinator.acquire("job", auto_extend=True):
            try:
                yield
            finally:
                rivals.append(coordinator.acquire("job", wait_time=0.05))

    cycle: list[Any] = []
    cycle.append(steps(cycle))
    next(cycle[0])
    del cycle
    assert not left_held(coordinator)
    assert rivals == [None]
