"""Tests for leader groups: slots, tokens, conflicting limits, queue order and renewal."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import tenure
import tenure.electors
import tenure.types
from tenure import Elected, ElectionOptions, Skipped
from tenure.testing import FakeCoordinator
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import Call, Form, Work
from tests.support import eventually

pytestmark = pytest.mark.quick


def started(form: Form, coordinator: Any, name: str, **options: Any) -> tuple[Call, Work]:
    work = Work()
    call = form.start(coordinator, name, work, result=True, **options)
    work.wait_started()
    return call, work


def ended(*runs: tuple[Call, Work]) -> list[Any]:
    for _, work in runs:
        work.finish(work.lease.slot)
    return [call.result() for call, _ in runs]


def waiters(coordinator: Any, name: str) -> int:
    state: tenure.types.LeaderGroupState = coordinator.group_state(name, consistent=True)
    return state.waiters


def until_waiters(coordinator: Any, name: str, count: int) -> None:
    eventually(lambda: waiters(coordinator, name) == count, what=f"{count} clients are waiting")


@pytest.mark.shows("I1", "F2")
def test_each_slot_has_one_leader_with_its_own_token(pair: CoordinatorPair, form: Form, name: str) -> None:
    runs = [started(form, coordinator, name, max_leaders=3) for coordinator in (pair.one, pair.other, pair.one)]
    assert sorted(work.lease.slot for _, work in runs) == [0, 1, 2]
    tokens = [work.lease.token for _, work in runs]
    assert tokens == sorted(set(tokens))
    assert isinstance(form.run(pair.other, name, Work(), result=True, max_leaders=3, wait_time=0), Skipped)
    state = pair.other.group_state(name, consistent=True)
    assert (state.max_leaders, state.active_count, state.available_slots) == (3, 3, 0)
    assert {leader.slot: leader.token for leader in state.leaders} == {w.lease.slot: w.lease.token for _, w in runs}
    results = ended(*runs)
    assert all(isinstance(result, Elected) for result in results)
    assert [result.token for result in results] == tokens


@pytest.mark.shows("F3")
@pytest.mark.needs("fair_queue")
def test_freed_slot_goes_to_longest_waiter(pair: CoordinatorPair, form: Form, name: str) -> None:
    holders = [started(form, pair.one, name, max_leaders=2) for _ in range(2)]
    works = [Work() for _ in range(3)]
    calls = []
    for count, (coordinator, work) in enumerate(zip((pair.other, pair.one, pair.other), works, strict=True), 1):
        calls.append(form.start(coordinator, name, work, result=True, max_leaders=2, wait_time=20))
        until_waiters(pair.one, name, count)
    freed = holders[1][1].lease.slot
    ended(holders[1])
    works[0].wait_started()
    assert works[0].lease.slot == freed
    assert (works[1].calls, works[2].calls, waiters(pair.one, name)) == (0, 0, 2)
    ended(holders[0])
    works[1].wait_started()
    assert works[2].calls == 0
    ended((calls[0], works[0]))
    works[2].wait_started()
    ended((calls[1], works[1]), (calls[2], works[2]))
    tokens = [work.lease.token for work in works]
    assert tokens == sorted(tokens)


@pytest.mark.shows("F1", "I1")
def test_smallest_max_leaders_applies(pair: CoordinatorPair, form: Form, name: str) -> None:
    first = started(form, pair.one, name, max_leaders=3)
    second = started(form, pair.other, name, max_leaders=3)
    # A client with max_leaders=2 finds the group full.
    assert isinstance(form.run(pair.one, name, Work(), result=True, max_leaders=2, wait_time=0), Skipped)
    third = started(form, pair.one, name, max_leaders=3)
    ended(first, third)
    # A holder with max_leaders=1 excludes all other clients, regardless of their own limits.
    ended(second)
    alone = started(form, pair.other, name, max_leaders=1)
    assert isinstance(form.run(pair.one, name, Work(), result=True, max_leaders=9, wait_time=0), Skipped)
    state = pair.one.group_state(name, consistent=True)
    assert (state.max_leaders, state.active_count, state.available_slots) == (1, 1, 0)
    ended(alone)


@pytest.mark.shows("F1")
def test_client_with_lower_limit_is_skipped_until_enough_leaders_release(
    pair: CoordinatorPair, form: Form, name: str
) -> None:
    runs = [started(form, pair.one, name, max_leaders=3) for _ in range(3)]
    assert isinstance(form.run(pair.other, name, Work(), result=True, max_leaders=1, wait_time=0), Skipped)
    state = pair.other.group_state(name, consistent=True)
    assert (state.active_count, state.available_slots) == (3, 0)
    ended(*runs[:2])
    assert isinstance(form.run(pair.other, name, Work(), result=True, max_leaders=1, wait_time=0), Skipped)
    ended(runs[2])
    assert isinstance(ended(started(form, pair.other, name, max_leaders=1))[0], Elected)


def test_auto_extend_holds_every_slot_past_its_lease_time(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    runs = [started(form, tenure_fake, name, max_leaders=2, lease_time=10, auto_extend=True) for _ in range(2)]
    tenure_fake.clock.advance(30)
    assert isinstance(form.run(tenure_fake, name, Work(), result=True, max_leaders=2, wait_time=0), Skipped)
    assert {work.lease.confidence for _, work in runs} == {"held"}
    assert all(isinstance(result, Elected) for result in ended(*runs))


@pytest.mark.shows("F2", "rule 7")
def test_losing_one_slot_does_not_affect_other_holders(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    kept = started(form, tenure_fake, name, max_leaders=2)
    work = Work(ignore_cancel=True)
    call = form.start(tenure_fake, name, work, result=True, max_leaders=2, lease_time=10)
    work.wait_started()
    tenure_fake.clock.advance(10)
    assert not kept[1].lease.lost.is_set()
    work.finish("late")
    lost = call.result()
    assert isinstance(lost, tenure.LeaseLost)
    assert lost.token == work.lease.token
    assert isinstance(ended(kept)[0], Elected)


def test_group_state_uses_electors_tenant_and_limit(pair: CoordinatorPair, form: Form, name: str) -> None:
    options = ElectionOptions(max_leaders=4)

    def seen() -> Any:
        if form.name == "blocking":
            return tenure.LeaderGroupElector(pair.other, options).for_tenant("acme").group_state(name, consistent=True)
        elector = tenure.aio.LeaderGroupElector(pair.other, options).for_tenant("acme")
        return asyncio.run(elector.group_state(name, consistent=True))

    free = seen()
    assert (free.name, free.full_name) == (name, f"tenant:acme:{name}")
    assert (free.max_leaders, free.available_slots, free.leaders) == (4, 4, ())
    run = started(form, pair.one, f"tenant:acme:{name}", max_leaders=3)
    assert (seen().max_leaders, seen().available_slots, seen().active_count) == (3, 2, 1)
    ended(run)
