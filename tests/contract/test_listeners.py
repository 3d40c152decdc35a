"""Tests for the events that listeners receive during a run, in every form and on every kind of coordinator."""

from __future__ import annotations

import dataclasses

import pytest

import tenure
from tenure.observe import ElectionEvent, ElectionListener
from tenure.observe.listeners import flush
from tenure.testing import FakeCoordinator
from tests.contract.conftest import FORMS, STRATEGIC_FORMS, CoordinatorPair
from tests.contract.support_forms import Form, Work
from tests.support import eventually

pytestmark = pytest.mark.quick

every_form = pytest.mark.parametrize("form", FORMS + STRATEGIC_FORMS, indirect=True)

Received = tuple[str, ElectionEvent]


class RecordingListener(ElectionListener):
    def __init__(self) -> None:
        self.received: list[Received] = []
        self.details: list[str] = []

    def on_elected(self, event: ElectionEvent) -> None:
        self.received.append(("elected", event))

    def on_lost(self, event: ElectionEvent) -> None:
        self.details.append(event.detail)
        self.received.append(("lost", dataclasses.replace(event, detail="")))

    def on_released(self, event: ElectionEvent) -> None:
        self.received.append(("released", event))

    def on_skipped(self, event: ElectionEvent) -> None:
        self.received.append(("skipped", event))

    def on_action_failed(self, event: ElectionEvent) -> None:
        self.received.append(("failed", event))

    def all(self) -> list[Received]:
        assert flush(20)
        return self.received


def events(name: str, lease: tenure.Lease, *received: tuple[str, str, BaseException | None]) -> list[Received]:
    return [
        (what, ElectionEvent(name, reason, lease.node_id, lease.slot, lease.token, error))
        for what, reason, error in received
    ]


@every_form
def test_successful_run_emits_elected_and_released(pair: CoordinatorPair, form: Form, name: str) -> None:
    listener, work = RecordingListener(), Work()
    call = form.start(pair.one, name, work, listeners=[listener])
    work.wait_started()
    elected = events(name, work.lease, ("elected", "", None))
    eventually(lambda: listener.received == elected, what="the event arrives while the action is running")
    work.finish("value")
    assert call.result() == "value"
    assert listener.all() == events(name, work.lease, ("elected", "", None), ("released", "completed", None))


@every_form
def test_failed_action_emits_event_with_error(pair: CoordinatorPair, form: Form, name: str) -> None:
    listener, work, error = RecordingListener(), Work(), ValueError("mine")
    call = form.start(pair.one, name, work, listeners=[listener])
    work.fail(error)
    with pytest.raises(ValueError, match="mine"):
        call.result()
    assert listener.all() == events(
        name, work.lease, ("elected", "", None), ("failed", "ValueError", error), ("released", "failed", None)
    )


@every_form
def test_contention_emits_skipped(pair: CoordinatorPair, form: Form, name: str) -> None:
    listener = RecordingListener()
    holder = form.acquire(pair.other, name)
    assert form.run(pair.one, name, Work(), listeners=[listener], wait_time=0) is None
    form.on(holder, "release")
    assert listener.all() == [("skipped", ElectionEvent(name, "held" if form.queues else "not_elected"))]


@every_form
@pytest.mark.shows("rule 7")
def test_lost_event_arrives_before_action_finishes(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    listener, work = RecordingListener(), Work(ignore_cancel=True)
    call = form.start(tenure_fake, name, work, result=True, listeners=[listener], lease_time=10)
    work.wait_started()
    tenure_fake.clock.advance(10)
    lost = events(name, work.lease, ("elected", "", None), ("lost", "expired", None))
    eventually(lambda: listener.received == lost, within_s=20, what="the event arrives while the action is running")
    assert not call.done
    work.finish("late")
    assert isinstance(call.result(), tenure.LeaseLost)
    assert listener.all() == lost
    assert listener.details == [work.lease.lost.detail]


@pytest.mark.parametrize("pair", ["client"], indirect=True)
def test_lost_event_reports_revocation_as_reason(pair: CoordinatorPair, form: Form, name: str) -> None:
    listener, work = RecordingListener(), Work(ignore_cancel=True)
    call = form.start(pair.one, name, work, result=True, listeners=[listener])
    work.wait_started()
    with tenure.connect(pair.endpoints, role="admin") as operator:
        assert operator.revoke(name) == 1
    lost = events(name, work.lease, ("elected", "", None), ("lost", "revoked", None))
    eventually(lambda: listener.received == lost, within_s=20, what="the event arrives while the action is running")
    work.finish("late")
    assert isinstance(call.result(), tenure.LeaseLost)
    assert listener.all() == lost
    assert listener.details == [work.lease.lost.detail]
