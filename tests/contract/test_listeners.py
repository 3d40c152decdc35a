"""What listeners hear of a run, in every form and with every coordinator."""

from __future__ import annotations

import dataclasses

import pytest

import tenure
from tenure.observe import ElectionEvent, ElectionListener
from tenure.observe.listeners import flush
from tests.contract.conftest import FORMS, STRATEGIC_FORMS, Coordinators
from tests.contract.support_forms import Form, Work
from tests.support import eventually

every_form = pytest.mark.parametrize("form", FORMS + STRATEGIC_FORMS, indirect=True)

Told = tuple[str, ElectionEvent]


class Notes(ElectionListener):
    def __init__(self) -> None:
        self.told: list[Told] = []
        self.details: list[str] = []

    def on_elected(self, event: ElectionEvent) -> None:
        self.told.append(("elected", event))

    def on_lost(self, event: ElectionEvent) -> None:
        self.details.append(event.detail)
        self.told.append(("lost", dataclasses.replace(event, detail="")))

    def on_released(self, event: ElectionEvent) -> None:
        self.told.append(("released", event))

    def on_skipped(self, event: ElectionEvent) -> None:
        self.told.append(("skipped", event))

    def on_action_failed(self, event: ElectionEvent) -> None:
        self.told.append(("failed", event))

    def all(self) -> list[Told]:
        assert flush(20)
        return self.told


def events(name: str, lease: tenure.Lease, *told: tuple[str, str, BaseException | None]) -> list[Told]:
    return [
        (what, ElectionEvent(name, reason, lease.node_id, lease.slot, lease.token, error))
        for what, reason, error in told
    ]


@every_form
def test_a_run_is_told_from_its_grant_to_its_end(ways: Coordinators, form: Form, name: str) -> None:
    notes, work = Notes(), Work()
    call = form.start(ways.one, name, work, listeners=[notes])
    work.wait_started()
    elected = events(name, work.lease, ("elected", "", None))
    eventually(lambda: notes.told == elected, what="told while the work runs")
    work.finish("value")
    assert call.result() == "value"
    assert notes.all() == events(name, work.lease, ("elected", "", None), ("released", "completed", None))


@every_form
def test_a_failed_action_is_told_with_its_error(ways: Coordinators, form: Form, name: str) -> None:
    notes, work, error = Notes(), Work(), ValueError("mine")
    call = form.start(ways.one, name, work, listeners=[notes])
    work.fail(error)
    with pytest.raises(ValueError, match="mine"):
        call.result()
    assert notes.all() == events(
        name, work.lease, ("elected", "", None), ("failed", "ValueError", error), ("released", "failed", None)
    )


@every_form
def test_contention_is_told_as_a_skip(ways: Coordinators, form: Form, name: str) -> None:
    notes = Notes()
    holder = form.acquire(ways.other, name)
    assert form.run(ways.one, name, Work(), listeners=[notes], wait_time=0) is None
    form.on(holder, "release")
    assert notes.all() == [("skipped", ElectionEvent(name, "held" if form.queues else "not_elected"))]


@every_form
@pytest.mark.shows("rule 7")
def test_a_lost_lease_is_told_before_its_work_has_ended(ways: Coordinators, form: Form, name: str) -> None:
    notes, work = Notes(), Work(stubborn=True)
    call = form.start(ways.one, name, work, result=True, listeners=[notes], lease_time=0.3)
    work.wait_started()
    lost = events(name, work.lease, ("elected", "", None), ("lost", "expired", None))
    eventually(lambda: notes.told == lost, within_s=20, what="told while the work runs")
    assert not call.done
    work.finish("late")
    assert isinstance(call.result(), tenure.LeaseLost)
    assert notes.all() == lost
    assert notes.details == [work.lease.lost.detail]


@pytest.mark.parametrize("ways", ["client"], indirect=True)
@pytest.mark.parametrize("form", FORMS, indirect=True)
def test_a_revocation_is_told_as_the_reason_of_the_loss(ways: Coordinators, form: Form, name: str) -> None:
    notes, work = Notes(), Work(stubborn=True)
    call = form.start(ways.one, name, work, result=True, listeners=[notes])
    work.wait_started()
    with tenure.connect(ways.endpoints, role="admin") as operator:
        assert operator.revoke(name) == 1
    lost = events(name, work.lease, ("elected", "", None), ("lost", "revoked", None))
    eventually(lambda: notes.told == lost, within_s=20, what="told while the work runs")
    work.finish("late")
    assert isinstance(call.result(), tenure.LeaseLost)
    assert notes.all() == lost
    assert notes.details == [work.lease.lost.detail]
