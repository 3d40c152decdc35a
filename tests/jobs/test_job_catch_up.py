"""A job whose processes were down for many of its times."""

from __future__ import annotations

import pytest

import tenure
from tenure.core.jobs.ledger import Ledger
from tenure.jobs import Run
from tenure.jobs.worker import TIMES_AT_ONCE
from tests.jobs.support_jobs import DAY
from tests.support import eventually


def test_missed_times_are_worked_on_in_order_while_they_are_submitted(monkeypatch: pytest.MonkeyPatch) -> None:
    now, ahead_s = Ledger.now, [0.0]
    ran: list[str] = []
    backlog: list[int] = []

    def work(run: Run) -> None:
        backlog.append(len(list(coordinator.records.list("job/open/"))))
        ran.append(run.id)

    monkeypatch.setattr(Ledger, "now", lambda ledger: now(ledger) + ahead_s[0])
    with tenure.local() as coordinator:
        # The last outage is so long that a pause after each batch would exceed the limit.
        for days in (0, 1, 160):
            ahead_s[0] = days * DAY
            with tenure.job(coordinator, "job", every=DAY)(work):
                eventually(lambda: len(ran) * DAY >= ahead_s[0] and coordinator.records.get("schedule:job"), 30.0)
    assert ran == sorted(ran)
    assert max(backlog) <= TIMES_AT_ONCE
