"""Tests that interrupted or failed runs leak no leases, waiters, tasks, threads or file descriptors.

Blocking calls are interrupted with Ctrl-C, and the other forms are cancelled.
"""

from __future__ import annotations

import asyncio
import functools
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
import tenure.types
from tenure.core.limits import is_listed
from tests.contract.conftest import FORMS, STRATEGIC_FORMS
from tests.contract.support_forms import TIMEOUT_S, Call, Form, Work
from tests.contract.support_leaks import Broken, LeakCheck, batches, interrupt
from tests.core.support_interrupts import interrupted_at
from tests.strategic.support import candidates_of
from tests.support import eventually

# A blocking run executes at least this many bytecode instructions inside tenure.
INSTRUCTIONS = 150

pytestmark = pytest.mark.parametrize("form", [*FORMS, *STRATEGIC_FORMS], indirect=True)


@pytest.fixture
def coordinator() -> Iterator[Any]:
    with tenure.local() as coordinator:
        yield coordinator


def ended(calls: list[Call]) -> list[type[BaseException] | None]:
    found: list[type[BaseException] | None] = []
    for call in calls:
        try:
            call.result()
            found.append(None)
        except BaseException as error:
            found.append(type(error))
    return found


def waits(form: Form, coordinator: Any, name: str) -> bool:
    """Return whether one client is waiting for the lease, either in the queue or as a candidate."""
    state: tenure.types.LeaderState = coordinator.state(name)
    return state.waiters == 1 if form.queues else len(candidates_of(coordinator, name)) == 1


def cancelled_while_waiting(form: Form, coordinator: Any, names: list[str]) -> None:
    works = [Work() for _ in names]
    holders = [coordinator.acquire(name) for name in names]
    if form.name == "blocking":
        for name, work in zip(names, works, strict=True):
            run = form.method(coordinator, False, wait_time=TIMEOUT_S)
            sender = interrupt(functools.partial(waits, form, coordinator, name))
            with pytest.raises(KeyboardInterrupt):
                run(name, work.run)
            sender.join()
    else:
        calls = [form.start(coordinator, n, w, wait_time=TIMEOUT_S) for n, w in zip(names, works, strict=True)]
        eventually(lambda: all(waits(form, coordinator, name) for name in names), TIMEOUT_S)
        for call in calls:
            call.cancel()
        assert set(ended(calls)) == {asyncio.CancelledError}
    for holder in holders:
        holder.release()
    assert not any(work.calls for work in works)


class GrantHook:
    """A coordinator proxy that cancels the run just as its lease is granted."""

    def __init__(self, coordinator: Any, call: Callable[[], None]) -> None:
        self._coordinator = coordinator
        self.monotonic = coordinator.blocking.monotonic
        self._call = call

    @property
    def aio(self) -> Any:
        return self

    @property
    def blocking(self) -> Any:
        return self

    async def acquire(self, name: str, **options: Any) -> Any:
        lease = await self._coordinator.aio.acquire(name, **options)
        if is_listed(name):
            self._call()
        return lease

    def _requests(self, about: str) -> Any:
        return self._coordinator.aio._requests(about)


def cancel_run(form: Form, calls: list[Call], started: threading.Event) -> None:
    """Cancel the run from its own event loop, right after the lease is granted."""
    if form.name == "asyncio":
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
    else:
        assert started.wait(TIMEOUT_S)
        calls[0].cancel()


def cancelled_at_grant(form: Form, coordinator: Any, names: list[str]) -> None:
    works = [Work() for _ in names]
    for at, (name, work) in enumerate(zip(names, works, strict=True)):
        work.finish()
        if form.name == "blocking":
            run = form.method(coordinator, False)
            interrupted_at(1 + at * INSTRUCTIONS // len(names), functools.partial(run, name, work.run))
            continue
        calls: list[Call] = []
        started = threading.Event()

        granting = GrantHook(coordinator, functools.partial(cancel_run, form, calls, started))
        calls.append(form.start(granting, name, work))
        started.set()
        assert ended(calls) == [asyncio.CancelledError]
        # A candidate keeps its coordinator alive, and this proxy would keep the call and its elector.
        calls.clear()
    assert all(work.calls <= 1 for work in works)


def cancelled_in_action(form: Form, coordinator: Any, names: list[str]) -> None:
    works = [Work() for _ in names]
    if form.name == "blocking":
        for name in names:
            run = form.method(coordinator, False)
            with pytest.raises(KeyboardInterrupt):
                run(name, signal.raise_signal, signal.SIGINT)
        return
    calls = [form.start(coordinator, name, work) for name, work in zip(names, works, strict=True)]
    for call, work in zip(calls, works, strict=True):
        work.wait_started()
        call.cancel()
        if form.name == "thread":
            work.finish()
    assert set(ended(calls)) == {asyncio.CancelledError}
    for work in works:
        work.wait_ended()


def action_raises(form: Form, coordinator: Any, names: list[str]) -> None:
    works = [Work() for _ in names]
    for work in works:
        work.fail(Broken())
    calls = [form.start(coordinator, name, work) for name, work in zip(names, works, strict=True)]
    assert set(ended(calls)) == {Broken}


def over(call: Call, work: Work) -> bool:
    return call.done or (work.lease is not None and work.lease.lost.is_set())


def lease_lost_in_action(form: Form, coordinator: Any, names: list[str]) -> None:
    works = [Work() for _ in names]
    calls = [form.start(coordinator, n, w, lease_time=0.3) for n, w in zip(names, works, strict=True)]
    for call, work in zip(calls, works, strict=True):
        # On a busy machine the lease may expire before the action starts, in which case the action never runs.
        eventually(functools.partial(over, call, work), TIMEOUT_S)
        if form.name not in ("asyncio", "future"):
            work.finish()
    # On a very busy machine the lease may even expire before the response arrives, which raises ``Indeterminate``.
    assert set(ended(calls)) <= {tenure.LeaseLostError, tenure.Indeterminate}


SCENARIOS = [
    cancelled_while_waiting,
    cancelled_at_grant,
    cancelled_in_action,
    action_raises,
    lease_lost_in_action,
]


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("rounds", [10, pytest.param(300, marks=pytest.mark.campaign)])
@pytest.mark.shows("C4")
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_run_leaks_nothing(
    coordinator: Any, form: Form, name: str, scenario: Callable[[Form, Any, list[str]], None], rounds: int
) -> None:
    scenario(form, coordinator, [f"{name}/first"])
    count = LeakCheck(coordinator, getattr(form, "loop", None))
    for batch in batches(rounds):
        scenario(form, coordinator, [f"{name}/{number}" for number in batch])
    count.check()
