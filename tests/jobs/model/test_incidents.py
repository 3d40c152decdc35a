"""Tests the pure rules for incidents. See ``tests/jobs/test_lost_writes.py`` for their effect on runs."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from tenure.core.backend import Loss, with_loss
from tenure.jobs.model import incidents
from tenure.jobs.model.incidents import PERIODS_KEPT, Answer, Incidents, incidents_of
from tenure.jobs.model.records import IncidentLog, LostPeriod, Origin, StoredRun

pytestmark = pytest.mark.shows("K13")

# Writes since 100 may be lost, the event is at 200, the operator says 150, and does so at 300.
LOSS = Loss(100.0, 200.0, 50)


def after(answer: Answer, *losses: Loss, log: IncidentLog | None = None, now: float = 300.0) -> IncidentLog:
    log = log or IncidentLog()
    return replace(incidents.answered(log, losses, answer, 150.0, now), revision=max(60, log.revision + 10))


SITUATIONS = {
    "open": incidents_of([LOSS], IncidentLog()),
    "open-copy": incidents_of([LOSS._replace(copy=True)], IncidentLog()),
    "nothing_lost": incidents_of([LOSS], after("nothing_lost", LOSS)),
    "restored": incidents_of([LOSS], after("restored", LOSS)),
    "declared": incidents_of([], after("restored")),
    "copy": incidents_of([LOSS], after("copy", LOSS)),
}


def run(created: float, revision: int, **origin: Any) -> StoredRun:
    return StoredRun("a", "instance", created, 1, origin=Origin(**origin), first_revision=revision)


RUNS = {
    "old": run(10, 49),
    "recent": run(170, 49),
    "clock-ahead": run(9000, 49),
    "before-answer": run(250, 55),
    "after-answer": run(350, 70),
    "due-before": run(10, 49, delayed_until=290),
    "due-later": run(10, 49, delayed_until=5000),
    "time-before": run(350, 70, due_ms=290_000),
    "time-later": run(350, 70, due_ms=310_000),
    "old-request": run(350, 70, due_ms=160_000, requested=True),
    "new-request": run(350, 70, due_ms=290_000, requested=True),
    "old-row": run(160, 70, outbox_written=160),
    "new-row": run(310, 70, outbox_written=310),
    "schedule": run(10, 49, single_attempt=True),
}
# A number is the time since which the run's steps may have been executed, and a dash means that it is not affected.
TABLE = """
run            open   open-copy  nothing_lost  restored  declared  copy
old            100    hold       -             150       150       cancel
recent         170    hold       -             170       170       cancel
clock-ahead    200    hold       -             200       300       cancel
before-answer  -      -          -             -         250       cancel
after-answer   -      -          -             -         -         -
due-before     290    hold       -             290       290       cancel
due-later      5000   hold       -             -         -         cancel
time-before    290    hold       -             290       290       cancel
time-later     310    hold       -             -         -         -
old-request    160    hold       -             160       160       cancel
new-request    -      -          -             -         290       cancel
old-row        160    hold       -             160       160       cancel
new-row        -      -          -             -         -         -
schedule       hold   hold       -             fail      fail      cancel
"""
HEADER, *ROWS = (line.split() for line in TABLE.strip().splitlines())


def outcome(run: StoredRun, known: Incidents) -> str:
    exposed = incidents.exposure(run, known)
    if (verdict := incidents.verdict(exposed, single_attempt=run.origin.single_attempt)) != "call":
        return verdict
    lost = incidents.lost_call(exposed, 0.0)
    since = lost.since if lost else incidents.unanswered_since(exposed)
    return "-" if since is None else f"{since:g}"


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row[0])
def test_run_in_every_situation(row: list[str]) -> None:
    assert [outcome(RUNS[row[0]], SITUATIONS[name]) for name in HEADER[1:]] == row[1:]


def test_second_event_widens_the_open_incident_and_changes_its_id() -> None:
    found = incidents_of([LOSS, Loss(210.0, 250.0, 55, copy=True)], IncidentLog())
    assert found == Incidents(LostPeriod(100.0, 250.0, 55, math.inf, copy=True))


def test_answer_does_not_cover_a_later_event_and_a_lost_answer_is_asked_for_again() -> None:
    second = Loss(280.0, 400.0, 70)
    assert incidents_of([LOSS, second], after("nothing_lost", LOSS)).open == LostPeriod(280.0, 400.0, 70, math.inf)
    assert incidents_of([LOSS, second], IncidentLog()).open == LostPeriod(100.0, 400.0, 70, math.inf)


def test_declared_incident_keeps_its_version_when_the_log_is_written_again() -> None:
    declared = after("restored")
    noticed = replace(incidents.noticed(declared, 500.0), revision=90)
    assert [each.first_version for each in incidents_of([], noticed).periods] == [60, 90]
    assert incidents_of([], after("nothing_lost", log=noticed, now=600.0)).periods == incidents_of([], declared).periods


def test_repeating_an_answer_declares_an_incident_that_lasts_until_now() -> None:
    twice = after("restored", LOSS, log=after("restored", LOSS), now=900.0)
    assert [each.ended for each in incidents_of([LOSS], twice).answered] == [300.0, 900.0]


def test_log_stays_bounded_and_forgets_no_period() -> None:
    log, losses = IncidentLog(), tuple[Loss, ...]()
    for number in range(1, 3 * PERIODS_KEPT):
        losses = with_loss(losses, Loss(200.0 * number, 200.0 * number + 10, number))
        assert getattr(incidents_of(losses, log).open, "since", None) == 200.0 * number
        log = after("restored", *losses, log=log, now=200.0 * number + 20)
    assert (len(log.periods), len(log.answered)) == (PERIODS_KEPT, len(losses))
    assert outcome(run(10, 1), incidents_of(losses, log)) == "150"
