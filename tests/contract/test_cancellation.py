"""Runs that are cancelled, by their caller or because their lease is lost: in every form that can be, with every coordinator."""

from __future__ import annotations

import asyncio

import pytest

from tenure import LeaseLostError
from tenure.errors import LossReason
from tests.contract.conftest import Coordinators
from tests.contract.support_forms import Asyncio, Form, Work, lost
from tests.support import eventually

# The first can cancel their actions, the others can only wait for them. Nobody can cancel a blocking call from outside.
CANCELLABLE = ("asyncio", "future", "strategic-asyncio")
UNSTOPPABLE = ("thread",)
told_to_end = pytest.mark.parametrize("form", CANCELLABLE, indirect=True)
given_up = pytest.mark.parametrize("form", [*CANCELLABLE, *UNSTOPPABLE], indirect=True)


@given_up
@pytest.mark.shows("rule 5", "C4")
@pytest.mark.needs("fair_queue")
def test_a_cancelled_wait_leaves_no_trace(ways: Coordinators, form: Form, name: str) -> None:
    holder = form.acquire(ways.one, name)
    work = Work()
    call = form.start(ways.other, name, work, wait_time=20)
    if form.queues:
        eventually(lambda: form.verb(ways.one, "state", name, consistent=True).waiters == 1, what="one waiter")
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        call.result()
    eventually(lambda: form.verb(ways.one, "state", name, consistent=True).waiters == 0, what="no waiter")
    form.on(holder, "release")
    assert form.is_free(ways.one, name)
    assert work.calls == 0


@told_to_end
@pytest.mark.shows("rule 5", "C9")
def test_a_cancelled_call_ends_its_action_first_and_then_releases(ways: Coordinators, form: Form, name: str) -> None:
    work = Work()
    call = form.start(ways.one, name, work)
    work.wait_started()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        call.result()
    assert work.cancelled.is_set()
    assert work.ended.is_set()
    assert form.is_free(ways.other, name)


@given_up
@pytest.mark.parametrize("result", [False, True])
@pytest.mark.shows("rule 5")
def test_an_action_that_swallows_the_callers_cancellation_does_not_swallow_it_for_the_caller(
    ways: Coordinators, form: Form, name: str, result: bool
) -> None:
    work = Work(stubborn=True)
    call = form.start(ways.one, name, work, result=result)
    work.wait_started()
    call.cancel()
    assert "thread" in form.name or work.cancelled.wait(5)
    # The work has not ended, so the name is still held.
    assert not form.is_free(ways.other, name)
    work.finish("a value that nobody gets")
    with pytest.raises(asyncio.CancelledError):
        call.result()
    assert form.is_free(ways.other, name)


@told_to_end
@pytest.mark.shows("rule 7")
def test_a_lost_lease_cancels_the_action(ways: Coordinators, form: Form, name: str) -> None:
    work = Work()
    call = form.start(ways.one, name, work, result=True, lease_time=0.4)
    assert lost(call) == (None, None, work.lease.token, LossReason.EXPIRED)
    assert work.cancelled.is_set()
    with pytest.raises(LeaseLostError, match=name):
        form.run(ways.one, name, Work(), lease_time=0.4, wait_time=20)


@told_to_end
@pytest.mark.shows("rule 7", "D4")
def test_an_action_that_swallows_our_cancellation_is_lost_all_the_same(
    ways: Coordinators, form: Form, name: str
) -> None:
    work = Work(stubborn=True)
    call = form.start(ways.one, name, work, result=True, lease_time=0.4)
    work.wait_started()
    assert work.cancelled.wait(5)
    work.finish("late")
    assert lost(call) == ("late", None, work.lease.token, LossReason.EXPIRED)


@told_to_end
@pytest.mark.shows("rule 7")
def test_a_lost_lease_is_only_signalled_when_asked_so(ways: Coordinators, form: Form, name: str) -> None:
    work = Work()
    call = form.start(ways.one, name, work, result=True, lease_time=0.4, on_lost="signal")
    work.wait_started()
    eventually(work.lease.lost.is_set, what="the lease is lost")
    work.finish("late")
    assert lost(call) == ("late", None, work.lease.token, LossReason.EXPIRED)
    assert not work.cancelled.is_set()


@pytest.mark.shows("rule 7")
def test_a_lost_lease_cancels_the_body_of_leading(ways: Coordinators, aio: Asyncio, name: str) -> None:
    work = Work()
    call = aio.start_leading(ways.one, name, work, lease_time=0.4)
    with pytest.raises(LeaseLostError, match=name):
        call.result()
    assert work.cancelled.is_set()


@pytest.mark.shows("rule 5")
def test_a_cancelled_body_of_leading_releases(ways: Coordinators, aio: Asyncio, name: str) -> None:
    work = Work()
    call = aio.start_leading(ways.one, name, work)
    work.wait_started()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        call.result()
    assert work.cancelled.is_set()
    assert aio.is_free(ways.other, name)
