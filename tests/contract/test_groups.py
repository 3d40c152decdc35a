"""Leader groups with every coordinator: slots, tokens, different limits, fair order, renewal."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import tenure
import tenure.electors
import tenure.types
from tenure import Elected, ElectionOptions, Skipped
from tests.contract.conftest import Coordinators
from tests.contract.support_forms import Call, Form, Work
from tests.support import eventually


def started(form: Form, way: Any, name: str, **options: Any) -> tuple[Call, Work]:
    work = Work()
    call = form.start(way, name, work, result=True, **options)
    work.wait_started()
    return call, work


def ended(*runs: tuple[Call, Work]) -> list[Any]:
    for _, work in runs:
        work.finish(work.lease.slot)
    return [call.result() for call, _ in runs]


def waiters(way: Any, name: str) -> int:
    state: tenure.types.LeaderGroupState = way.group_state(name, consistent=True)
    return state.waiters


def until_waiters(way: Any, name: str, count: int) -> None:
    eventually(lambda: waiters(way, name) == count, what=f"{count} wait")


@pytest.mark.shows("I1", "F2")
def test_as_many_lead_as_there_are_slots_each_under_its_own_token(ways: Coordinators, form: Form, name: str) -> None:
    runs = [started(form, way, name, max_leaders=3) for way in (ways.one, ways.other, ways.one)]
    assert sorted(work.lease.slot for _, work in runs) == [0, 1, 2]
    tokens = [work.lease.token for _, work in runs]
    assert tokens == sorted(set(tokens))
    assert isinstance(form.run(ways.other, name, Work(), result=True, max_leaders=3, wait_time=0), Skipped)
    state = ways.other.group_state(name, consistent=True)
    assert (state.max_leaders, state.active_count, state.available_slots) == (3, 3, 0)
    assert {leader.slot: leader.token for leader in state.leaders} == {w.lease.slot: w.lease.token for _, w in runs}
    results = ended(*runs)
    assert all(isinstance(result, Elected) for result in results)
    assert [result.token for result in results] == tokens


@pytest.mark.shows("F3")
@pytest.mark.needs("fair_queue")
def test_a_freed_slot_serves_who_waited_longest_and_nobody_else(ways: Coordinators, form: Form, name: str) -> None:
    holders = [started(form, ways.one, name, max_leaders=2) for _ in range(2)]
    works = [Work() for _ in range(3)]
    calls = []
    for count, (way, work) in enumerate(zip((ways.other, ways.one, ways.other), works, strict=True), 1):
        calls.append(form.start(way, name, work, result=True, max_leaders=2, wait_time=20))
        until_waiters(ways.one, name, count)
    freed = holders[1][1].lease.slot
    ended(holders[1])
    works[0].wait_started()
    assert works[0].lease.slot == freed
    assert (works[1].calls, works[2].calls, waiters(ways.one, name)) == (0, 0, 2)
    ended(holders[0])
    works[1].wait_started()
    assert works[2].calls == 0
    ended((calls[0], works[0]))
    works[2].wait_started()
    ended((calls[1], works[1]), (calls[2], works[2]))
    tokens = [work.lease.token for work in works]
    assert tokens == sorted(tokens)


@pytest.mark.shows("F1", "I1")
def test_the_smallest_limit_counts_where_callers_differ(ways: Coordinators, form: Form, name: str) -> None:
    first = started(form, ways.one, name, max_leaders=3)
    second = started(form, ways.other, name, max_leaders=3)
    # A caller that allows two leaders sees two slots.
    assert isinstance(form.run(ways.one, name, Work(), result=True, max_leaders=2, wait_time=0), Skipped)
    third = started(form, ways.one, name, max_leaders=3)
    ended(first, third)
    # A leader that allows only one leads alone from then on, whatever others allow.
    ended(second)
    alone = started(form, ways.other, name, max_leaders=1)
    assert isinstance(form.run(ways.one, name, Work(), result=True, max_leaders=9, wait_time=0), Skipped)
    state = ways.one.group_state(name, consistent=True)
    assert (state.max_leaders, state.active_count, state.available_slots) == (1, 1, 0)
    ended(alone)


@pytest.mark.shows("F1")
def test_a_limit_that_shrinks_while_more_lead_admits_nobody_new(ways: Coordinators, form: Form, name: str) -> None:
    runs = [started(form, ways.one, name, max_leaders=3) for _ in range(3)]
    assert isinstance(form.run(ways.other, name, Work(), result=True, max_leaders=1, wait_time=0), Skipped)
    state = ways.other.group_state(name, consistent=True)
    assert (state.active_count, state.available_slots) == (3, 0)
    ended(*runs[:2])
    assert isinstance(form.run(ways.other, name, Work(), result=True, max_leaders=1, wait_time=0), Skipped)
    ended(runs[2])
    assert isinstance(ended(started(form, ways.other, name, max_leaders=1))[0], Elected)


@pytest.mark.parametrize("ways", ["local", "client"], indirect=True)
def test_auto_extend_holds_every_slot_past_its_lease_time(ways: Coordinators, form: Form, name: str) -> None:
    runs = [started(form, ways.one, name, max_leaders=2, lease_time=0.8, auto_extend=True) for _ in range(2)]
    # The slot would be granted after 0.8 s if its holder did not renew it.
    assert isinstance(form.run(ways.other, name, Work(), result=True, max_leaders=2, wait_time=1.1), Skipped)
    assert {work.lease.confidence for _, work in runs} == {"held"}
    assert all(isinstance(result, Elected) for result in ended(*runs))


@pytest.mark.shows("F2", "rule 7")
def test_the_loss_of_one_slot_is_told_to_its_holder_alone(ways: Coordinators, form: Form, name: str) -> None:
    kept = started(form, ways.one, name, max_leaders=2)
    work = Work(stubborn=True)
    call = form.start(ways.one, name, work, result=True, max_leaders=2, lease_time=0.6)
    work.wait_started()
    eventually(work.lease.lost.is_set, what="the lease is lost")
    assert not kept[1].lease.lost.is_set()
    work.finish("late")
    lost = call.result()
    assert isinstance(lost, tenure.LeaseLost)
    assert lost.token == work.lease.token
    assert isinstance(ended(kept)[0], Elected)


def test_the_state_of_a_group_is_the_electors_own_view(ways: Coordinators, form: Form, name: str) -> None:
    options = ElectionOptions(max_leaders=4)

    def seen() -> Any:
        if form.name == "blocking":
            return tenure.LeaderGroupElector(ways.other, options).for_tenant("acme").group_state(name, consistent=True)
        elector = tenure.electors.AsyncLeaderGroupElector(ways.other, options).for_tenant("acme")
        return asyncio.run(elector.group_state(name, consistent=True))

    free = seen()
    assert (free.name, free.full_name) == (name, f"tenant:acme:{name}")
    assert (free.max_leaders, free.available_slots, free.leaders) == (4, 4, ())
    run = started(form, ways.one, f"tenant:acme:{name}", max_leaders=3)
    assert (seen().max_leaders, seen().available_slots, seen().active_count) == (3, 2, 1)
    ended(run)
