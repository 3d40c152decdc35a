"""Tests that an exception from a signal handler releases an auto-extended lease wherever a ``try`` can catch it."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure import Limit
from tenure.core.api.lease import begin_release
from tenure.core.values import Outcome
from tenure.electors.runs.tasks import AsyncLeaderElector
from tenure.recipes.limit import AsyncLimit
from tests.core.support_interrupts import CORE, TENURE, TimeLimitError, interrupted_at, is_free
from tests.support import eventually

Form = Callable[[Any], Callable[[], object]]
# Exclude the logging hook, because asyncio calls it while creating an event loop.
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


def lock(coordinator: Any) -> Callable[[], object]:
    def run() -> None:
        with tenure.Lock(coordinator, "job"):
            pass

    return run


def limit_decorator(coordinator: Any) -> Callable[[], object]:
    return Limit(coordinator, "job", 1)(lambda: None)


def elector(coordinator: Any) -> Callable[[], object]:
    shared = tenure.LeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True))
    return lambda: shared.run_if_leader("job", lambda: None)


def decorator(coordinator: Any) -> Callable[[], object]:
    shared = tenure.LeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True))
    return tenure.leader_only(shared, "job")(lambda: None)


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


def async_decorator(coordinator: Any) -> Callable[[], object]:
    elector = AsyncLeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True))
    return in_a_task(tenure.leader_only(elector, "job")(nothing))


def async_limit(coordinator: Any) -> Callable[[], object]:
    shared = AsyncLimit(coordinator, "job", 1)

    async def run() -> None:
        async with shared:
            pass

    return in_a_task(run)


def async_limit_decorator(coordinator: Any) -> Callable[[], object]:
    return in_a_task(AsyncLimit(coordinator, "job", 1)(nothing))


# Python can run a signal handler before the first instruction of a function, which no ``try`` can cover. Each form maps
# to the functions in which such an interrupt leaves the lease held.
FORMS: dict[Form, list[str]] = {
    lease: ["__enter__", "__exit__"],
    lease_set: ["__enter__", "__exit__"],
    limit: ["__exit__"],
    lock: [],
    limit_decorator: [],
    elector: [],
    decorator: [],
    async_lease: ["__aenter__", "__aexit__"],
    async_lease_set: ["__aenter__", "__aexit__"],
    async_leading: [],
    async_limit: ["__aexit__"],
    async_limit_decorator: [],
    async_elector: [],
    async_decorator: [],
}


@pytest.fixture
def coordinator() -> Iterator[tenure.Coordinator]:
    with tenure.connect("memory:") as opened:
        # Freezing the existing objects speeds up the ``gc.collect()`` in ``left_held``.
        gc.freeze()
        yield opened


def left_held(coordinator: tenure.Coordinator) -> bool:
    """Return whether any lease is still held after all pending calls have finished, and release those that are."""
    backend: Any = coordinator._backend
    gc.collect()
    # The I/O thread handles calls in order, so all earlier releases have started by the time this call returns.
    coordinator.state("job")
    eventually(lambda: not backend.loop.tasks)
    left = list(backend.held.leases.values())
    for each in left:
        begin_release(backend, each, Outcome.NOT_STARTED, None)
    eventually(lambda: not list(coordinator.leases()) and is_free(coordinator))
    return bool(left)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("form", FORMS)
def test_interrupt_releases_the_lease_except_at_the_known_points(
    coordinator: tenure.Coordinator, form: Form, caplog: pytest.LogCaptureFixture
) -> None:
    leaks = set()
    # The number of points before a given line depends on whether the I/O thread replies before the caller waits, so a
    # pass can skip a point. Make another pass if a known point was missed.
    for _ in range(20):
        for at in range(1, 2000):
            caplog.clear()
            run = form(coordinator)
            where = interrupted_at(at, run, SOURCES, anywhere=False)
            if not where:
                break
            if left_held(coordinator):
                leaks.add(where)
                # A ``Limit`` references the lease of each open block, so it is never reported as dropped.
                assert form in (limit, async_limit) or "lease.garbage_collected name=job" in caplog.text, where
        assert at > 50
        if len(leaks) >= len(FORMS[form]):
            break
    assert sorted(where.split()[-1] for where in leaks) == FORMS[form], leaks


def test_interrupted_release_still_releases(coordinator: tenure.Coordinator) -> None:
    for names in (["job"], ["another", "job"]):
        # Skip the first interrupt point, because it comes before the first instruction of ``release``.
        for at in range(2, 2000):
            leases = coordinator.acquire_all(names, auto_extend=True)
            assert leases is not None
            release = leases.release if len(names) > 1 else leases[0].release
            where = interrupted_at(at, release, CORE, anywhere=False, error=TimeLimitError)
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


def test_lease_dropped_without_exit_is_logged_and_stays_held(
    coordinator: Any, caplog: pytest.LogCaptureFixture
) -> None:
    coordinator.acquire("job", auto_extend=True).__enter__()
    assert left_held(coordinator)
    assert "lease.garbage_collected name=job" in caplog.text
