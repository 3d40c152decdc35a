"""A lease is renewed unless its caller has chosen a time for it."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import pickle
import threading
from typing import Any

import pytest

import tenure
from tenure.electors import Elected, LeaseLost, ThreadLeaderElector
from tenure.testing import FakeCoordinator, eventually

pytestmark = [pytest.mark.quick, pytest.mark.shows("V6")]

DEFAULTS = tenure.ElectionOptions()


def is_held_after(coordinator: FakeCoordinator, seconds: float, name: str = "report") -> bool:
    coordinator.clock.advance(seconds)
    return coordinator.state(name).leader is not None


@pytest.mark.parametrize(
    ("options", "is_renewed"),
    [
        ({}, True),
        ({"min_lease_time": 30, "free_early": False}, True),
        ({"lease_time": 60}, False),
        ({"lease_time": 60.0}, False),
        ({"auto_extend": False}, False),
        ({"lease_time": 60, "auto_extend": True}, True),
    ],
)
def test_each_way_to_acquire_follows_the_rule(tenure_fake: Any, options: dict[str, Any], is_renewed: bool) -> None:
    held = [
        tenure_fake.acquire("a", **options),
        *tenure_fake.acquire_all(["b"], **options),
        asyncio.run(tenure_fake.aio.acquire("c", **options)),
        *asyncio.run(tenure_fake.aio.acquire_all(["d"], **options)),
    ]
    elector = tenure.LeaderElector(tenure_fake, tenure.ElectionOptions(**options))
    result = elector.run_if_leader_result("report", is_held_after, tenure_fake, 68)
    assert isinstance(result, Elected | LeaseLost)
    assert result.value is is_renewed
    assert [each.confidence for each in held] == ["held" if is_renewed else "lost"] * 4
    for each in held:
        each._release_soon()


@pytest.mark.parametrize(
    ("options", "is_renewed"),
    [
        (dataclasses.replace(DEFAULTS, wait_time=0), True),
        (copy.deepcopy(DEFAULTS), True),
        (pickle.loads(pickle.dumps(DEFAULTS)), True),
        (dataclasses.replace(DEFAULTS, lease_time=60), False),
    ],
)
def test_copies_of_options_follow_the_rule(tenure_fake: FakeCoordinator, options: Any, is_renewed: bool) -> None:
    result = tenure.LeaderElector(tenure_fake, options).run_if_leader_result("report", is_held_after, tenure_fake, 68)
    assert isinstance(result, tenure.Elected) is is_renewed


def test_long_work_of_a_decorated_function_or_a_coroutine_finishes(tenure_fake: FakeCoordinator) -> None:
    assert tenure.leader_only(tenure.LeaderElector(tenure_fake), name="report")(is_held_after)(tenure_fake, 68)
    elector = tenure.aio.LeaderElector(tenure_fake)
    assert asyncio.run(elector.run_if_leader("report", asyncio.to_thread, is_held_after, tenure_fake, 68))


def test_lease_with_a_time_still_works_as_a_timer(tenure_fake: FakeCoordinator) -> None:
    sent = []
    for _ in range(5):
        sent.append(bool(tenure_fake.acquire("alert", lease_time=60)))
        tenure_fake.clock.advance(35)
    assert sent == [True, False, True, False, True]


def test_thousands_of_computed_lease_times_open_no_sessions(tenure_local: tenure.Coordinator) -> None:
    for number in range(2000):
        lease = tenure_local.acquire("report", lease_time=60 + number / 1000)
        assert lease is not None
        lease.release()


@pytest.mark.parametrize("how", ["one", "all", "aio", "aio all"])
@pytest.mark.parametrize(("error", "raised"), [(None, tenure.LeaseLostError), (KeyError, KeyError)])
def test_block_raises_after_a_loss_unless_it_has_its_own_error(
    tenure_fake: Any, how: str, error: Any, raised: Any
) -> None:
    def work() -> None:
        tenure_fake.clock.advance(68)
        if error:
            raise error

    def blocking() -> None:
        with tenure_fake.acquire("a", lease_time=60) if how == "one" else tenure_fake.acquire_all(["a"], lease_time=60):
            work()

    async def in_a_task() -> None:
        aio = tenure_fake.aio
        async with await (aio.acquire("a", lease_time=60) if how == "aio" else aio.acquire_all(["a"], lease_time=60)):
            await asyncio.to_thread(work)

    with pytest.raises(raised):
        asyncio.run(in_a_task()) if "aio" in how else blocking()


def test_block_may_release_its_lease_early(tenure_fake: Any) -> None:
    with tenure_fake.acquire("report", lease_time=60) as lease:
        lease.release()
        assert not is_held_after(tenure_fake, 68)


@pytest.mark.parametrize("form", ["thread", "task"])
def test_long_call_logs_its_stack_once(
    tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture, form: str
) -> None:
    began, may_end = threading.Event(), threading.Event()

    def stuck_in_a_query() -> None:
        began.set()
        may_end.wait(60)

    async def stuck_in_a_task() -> None:
        await asyncio.to_thread(stuck_in_a_query)

    with ThreadLeaderElector(tenure_fake) as elector:
        elector.run_if_leader("short", int).result()
        if form == "thread":
            running = elector.run_if_leader("report", stuck_in_a_query)
        else:
            coroutine = tenure.aio.LeaderElector(tenure_fake).run_if_leader("report", stuck_in_a_task)
            running = elector.run_if_leader("outer", asyncio.run, coroutine)
        assert began.wait(30)
        tenure_fake.clock.advance(590)
        assert "run.long_call" not in caplog.text
        tenure_fake.clock.advance(700)
        may_end.set()
        running.result()
    eventually(lambda: ("in stuck_in_a_query" if form == "thread" else "in stuck_in_a_task") in caplog.text, 30)
    assert (caplog.text.count("run.long_call name=report"), "name=short" in caplog.text) == (1, False)
