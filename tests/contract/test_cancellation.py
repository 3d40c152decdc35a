"""Tests for runs that are cancelled, either by the calling code or because the lease is lost."""

from __future__ import annotations

import asyncio

import pytest

from tenure import LeaseLostError
from tenure.errors import LossReason
from tenure.testing import FakeCoordinator
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import TIMEOUT_S, Asyncio, Form, Work, lost
from tests.support import eventually

# The CANCELLABLE forms can cancel a running action, whereas the UNSTOPPABLE forms have to wait for it. The blocking
# form is not listed because a blocking call cannot be cancelled from another thread.
CANCELLABLE = ("asyncio", "future", "strategic-asyncio")
UNSTOPPABLE = ("thread",)
cancellable_forms = pytest.mark.parametrize("form", CANCELLABLE, indirect=True)
interruptible_forms = pytest.mark.parametrize("form", [*CANCELLABLE, *UNSTOPPABLE], indirect=True)


@interruptible_forms
@pytest.mark.shows("rule 5", "C4")
@pytest.mark.needs("fair_queue")
def test_cancelled_wait_leaves_queue(pair: CoordinatorPair, form: Form, name: str) -> None:
    holder = form.acquire(pair.one, name)
    work = Work()
    call = form.start(pair.other, name, work, wait_time=20)
    if form.queues:
        eventually(
            lambda: form.call(pair.one, "state", name, consistent=True).waiters == 1, what="one client is waiting"
        )
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        call.result()
    eventually(lambda: form.call(pair.one, "state", name, consistent=True).waiters == 0, what="no client is waiting")
    form.on(holder, "release")
    assert form.is_free(pair.one, name)
    assert work.calls == 0


@cancellable_forms
@pytest.mark.shows("rule 5", "C9")
def test_cancelled_call_stops_action_before_releasing(pair: CoordinatorPair, form: Form, name: str) -> None:
    work = Work()
    call = form.start(pair.one, name, work)
    work.wait_started()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        call.result()
    assert work.cancelled.is_set()
    assert work.ended.is_set()
    assert form.is_free(pair.other, name)


@interruptible_forms
@pytest.mark.parametrize("result", [False, True])
@pytest.mark.shows("rule 5")
def test_call_is_cancelled_even_if_action_ignores_cancellation(
    pair: CoordinatorPair, form: Form, name: str, result: bool
) -> None:
    work = Work(ignore_cancel=True)
    call = form.start(pair.one, name, work, result=result)
    work.wait_started()
    call.cancel()
    assert "thread" in form.name or work.cancelled.wait(TIMEOUT_S)
    # The action is still running, so the lease is still held.
    assert not form.is_free(pair.other, name)
    work.finish("a value that nobody gets")
    with pytest.raises(asyncio.CancelledError):
        call.result()
    assert form.is_free(pair.other, name)


@cancellable_forms
@pytest.mark.shows("rule 7")
def test_lost_lease_cancels_action(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    work = Work()
    call = form.start(tenure_fake, name, work, result=True, lease_time=10)
    work.wait_started()
    tenure_fake.clock.advance(10)
    assert lost(call) == (None, None, work.lease.token, LossReason.EXPIRED)
    assert work.cancelled.is_set()
    work = Work()
    call = form.start(tenure_fake, name, work, lease_time=10)
    work.wait_started()
    tenure_fake.clock.advance(10)
    with pytest.raises(LeaseLostError, match=name):
        call.result()


@cancellable_forms
@pytest.mark.shows("rule 7", "D4")
def test_result_is_lease_lost_even_if_action_ignores_cancellation(
    tenure_fake: FakeCoordinator, form: Form, name: str
) -> None:
    work = Work(ignore_cancel=True)
    call = form.start(tenure_fake, name, work, result=True, lease_time=10)
    work.wait_started()
    tenure_fake.clock.advance(10)
    assert work.cancelled.wait(TIMEOUT_S)
    work.finish("late")
    assert lost(call) == ("late", None, work.lease.token, LossReason.EXPIRED)


@cancellable_forms
@pytest.mark.shows("rule 7")
def test_on_lost_signal_does_not_cancel_action(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    work = Work()
    call = form.start(tenure_fake, name, work, result=True, lease_time=10, on_lost="signal")
    work.wait_started()
    tenure_fake.clock.advance(10)
    work.finish("late")
    assert lost(call) == ("late", None, work.lease.token, LossReason.EXPIRED)
    assert not work.cancelled.is_set()


@pytest.mark.shows("rule 7")
def test_lost_lease_cancels_leading_block(tenure_fake: FakeCoordinator, aio: Asyncio, name: str) -> None:
    work = Work()
    call = aio.start_leading(tenure_fake, name, work, lease_time=10)
    work.wait_started()
    tenure_fake.clock.advance(10)
    with pytest.raises(LeaseLostError, match=name):
        call.result()
    assert work.cancelled.is_set()


@pytest.mark.shows("rule 5")
def test_cancelled_leading_block_releases_lease(pair: CoordinatorPair, aio: Asyncio, name: str) -> None:
    work = Work()
    call = aio.start_leading(pair.one, name, work)
    work.wait_started()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        call.result()
    assert work.cancelled.is_set()
    assert aio.is_free(pair.other, name)
