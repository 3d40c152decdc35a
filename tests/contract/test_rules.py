"""Tests for each rule in the contract of ``run_if_leader``, in every form and on every kind of coordinator."""

from __future__ import annotations

from typing import Any

import pytest

from tenure import ActionFailed, Elected, LeaseLost, LeaseLostError, NotLeaderError, Skipped
from tenure.errors import LossReason
from tenure.testing import FakeCoordinator
from tests.contract.conftest import FORMS, STRATEGIC_FORMS, CoordinatorPair
from tests.contract.support_forms import Form, Work, lost
from tests.support import eventually
from tests.support.real_time import patient_holder_lookup as patient_holder_lookup

pytestmark = [pytest.mark.quick, pytest.mark.parametrize("form", [*FORMS, *STRATEGIC_FORMS], indirect=True)]


class Broken(Exception):
    pass


def finished(value: Any = None) -> Work:
    work = Work()
    work.finish(value)
    return work


def failing(error: BaseException) -> Work:
    work = Work()
    work.fail(error)
    return work


@pytest.mark.shows("rule 1")
def test_leader_runs_action_exactly_once(pair: CoordinatorPair, form: Form, name: str) -> None:
    work = finished("value")
    result = form.run(pair.one, name, work, result=True, node_id="me")
    assert isinstance(result, Elected)
    assert (result.value, result.node_id) == ("value", "me")
    assert result.token == work.lease.token > 0
    assert work.calls == 1


@pytest.mark.shows("rule 1")
def test_run_if_leader_returns_action_value(pair: CoordinatorPair, form: Form, name: str) -> None:
    assert form.run(pair.one, name, finished("value")) == "value"


@pytest.mark.shows("rule 1")
def test_result_is_elected_when_action_returns_none(pair: CoordinatorPair, form: Form, name: str) -> None:
    result = form.run(pair.one, name, finished(None), result=True)
    assert isinstance(result, Elected)
    assert result.value is None


@pytest.mark.shows("rule 2")
@pytest.mark.usefixtures("patient_holder_lookup")
def test_contention_returns_none_without_raising(pair: CoordinatorPair, form: Form, name: str) -> None:
    holder, contender = Work(), Work()
    call = form.start(pair.one, name, holder, node_id="the-holder")
    holder.wait_started()
    assert form.run(pair.other, name, contender, wait_time=0) is None
    result = form.run(pair.other, name, contender, result=True, wait_time=0.05)
    assert result == Skipped("held", "the-holder")
    assert contender.calls == 0
    holder.finish(1)
    assert call.result() == 1


@pytest.mark.shows("rule 2")
@pytest.mark.needs("fair_queue")
def test_waiter_runs_after_holder_releases(pair: CoordinatorPair, form: Form, name: str) -> None:
    first, second = Work(), finished("second")
    running = form.start(pair.one, name, first)
    first.wait_started()
    waiting = form.start(pair.other, name, second, wait_time=20)
    if form.queues:
        eventually(
            lambda: form.call(pair.one, "state", name, consistent=True).waiters == 1, what="one client is waiting"
        )
    assert not waiting.done
    first.finish("first")
    assert waiting.result() == "second"
    assert running.result() == "first"
    assert second.lease.token > first.lease.token


@pytest.mark.shows("rule 3")
def test_action_exception_propagates_after_release(pair: CoordinatorPair, form: Form, name: str) -> None:
    error = Broken("the action's own")
    with pytest.raises(Broken) as caught:
        form.run(pair.one, name, failing(error))
    assert caught.value is error
    assert form.is_free(pair.other, name)


@pytest.mark.shows("rule 3")
def test_result_is_action_failed_when_action_raises(pair: CoordinatorPair, form: Form, name: str) -> None:
    error, work = Broken("the action's own"), Work()
    work.fail(error)
    result = form.run(pair.one, name, work, result=True)
    assert result == ActionFailed(error, work.lease.token)
    assert form.is_free(pair.other, name)


@pytest.mark.shows("rule 4")
def test_lease_is_held_until_action_finishes(pair: CoordinatorPair, form: Form, name: str) -> None:
    work = Work()
    call = form.start(pair.one, name, work)
    work.wait_started()
    assert not form.is_free(pair.other, name)
    work.finish()
    call.result()
    assert form.is_free(pair.other, name)


@pytest.mark.shows("rule 4")
def test_lease_is_released_after_base_exception(pair: CoordinatorPair, form: Form, name: str) -> None:
    # In a task, SystemExit and KeyboardInterrupt stop the whole event loop, so ``tests/electors`` covers them with
    # separate loops.
    others = [SystemExit(3), KeyboardInterrupt()] if form.name != "asyncio" else []
    for error in (GeneratorExit(), *others):
        with pytest.raises(type(error)) as caught:
            form.run(pair.one, name, failing(error), result=True)
        assert caught.value is error
        assert form.is_free(pair.other, name)


@pytest.mark.shows("rule 7")
def test_expired_lease_returns_lease_lost_or_raises(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    work, plain, error = Work(ignore_cancel=True), Work(ignore_cancel=True), Broken("late")
    call = form.start(tenure_fake, name, work, result=True, lease_time=10)
    raising = form.start(tenure_fake, f"{name}/plain", plain, lease_time=10)
    for each in (work, plain):
        each.wait_started()
    tenure_fake.clock.advance(11)
    assert form.is_free(tenure_fake, name)
    work.finish("late")
    assert lost(call) == ("late", None, work.lease.token, LossReason.EXPIRED)
    plain.fail(error)
    with pytest.raises(LeaseLostError, match=f"{name}/plain") as caught:
        raising.result()
    assert caught.value.__cause__ is error


@pytest.mark.shows("rule 7", "I8")
def test_holder_is_notified_before_successor_is_granted(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    first, second = Work(ignore_cancel=True), Work()
    running = form.start(tenure_fake, name, first, result=True, lease_time=10)
    first.wait_started()
    waiting = form.start(tenure_fake, name, second, wait_time=3600, lease_time=3600)
    while not second.started.wait(0.001):
        tenure_fake.clock.advance(0.1)
    assert first.lease.lost.is_set()
    assert first.lease.confidence == "lost"
    # The late release of the first holder does not affect the second.
    first.finish()
    assert isinstance(running.result(), LeaseLost)
    assert not form.is_free(tenure_fake, name)
    assert second.lease.token > first.lease.token
    second.finish("mine")
    assert waiting.result() == "mine"


@pytest.mark.shows("rule 8")
def test_lease_is_not_reentrant(pair: CoordinatorPair, form: Form, name: str) -> None:
    outer, inner = Work(), Work()
    call = form.start(pair.one, name, outer, node_id="same")
    outer.wait_started()
    assert form.run(pair.one, name, inner, wait_time=0, node_id="same") is None
    assert inner.calls == 0
    outer.finish()
    call.result()


@pytest.mark.shows("I2")
def test_tokens_strictly_increase(pair: CoordinatorPair, form: Form, name: str) -> None:
    tokens = []
    for coordinator in (pair.one, pair.other) * 5:
        result = form.run(coordinator, name, finished(), result=True)
        tokens.append(result.token)
    assert tokens == sorted(set(tokens))


def test_leading_holds_lease_during_block(pair: CoordinatorPair, form: Form, name: str) -> None:
    work = Work()
    call = form.start_leading(pair.one, name, work)
    work.wait_started()
    assert not form.is_free(pair.other, name)
    work.finish("value")
    assert call.result() == "value"
    assert form.is_free(pair.other, name)


def test_leading_skips_work_when_lease_is_held(pair: CoordinatorPair, form: Form, name: str) -> None:
    holder, contender = Work(), Work()
    call = form.start_leading(pair.one, name, holder)
    holder.wait_started()
    with pytest.raises(NotLeaderError, match=name):
        form.start_leading(pair.other, name, contender, wait_time=0).result()
    assert form.start_leading(pair.other, name, contender, optional=True, wait_time=0).result() is None
    assert contender.calls == 0
    holder.finish()
    call.result()


def test_leading_propagates_exception_and_releases(pair: CoordinatorPair, form: Form, name: str) -> None:
    error = Broken("the body's own")
    with pytest.raises(Broken) as caught:
        form.start_leading(pair.one, name, failing(error)).result()
    assert caught.value is error
    assert form.is_free(pair.other, name)


def test_leading_raises_if_lease_was_lost(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    work = Work(ignore_cancel=True)
    call = form.start_leading(tenure_fake, name, work, lease_time=10)
    work.wait_started()
    tenure_fake.clock.advance(10)
    work.finish()
    with pytest.raises(LeaseLostError, match=name):
        call.result()
