"""The advice about elections works with the guide's secret."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest

import tenure
from tenure.electors.reports.reporter import ElectionReporter
from tests.advice.support import WITHIN_S, Operator
from tests.support import eventually


@contextmanager
def leading(coordinator: tenure.Coordinator, work: Callable[[], object], **options: Any) -> Iterator[None]:
    with closing(tenure.leader(coordinator, "poller", pause=1, **options)(work)) as leader:
        leader.start()
        yield


def test_leader_is_no_longer_needed(
    shop: tenure.Coordinator, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.health.elections.NO_WORKER_S", 0.0)
    with leading(shop, lambda: None):
        operator.sees("poller", "elections")
    operator.follow("elections --forget", operator.sees("--forget"))
    operator.sees("no problems")


def test_leader_is_overdue(shop: tenure.Coordinator, operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.electors.reports.status.overdue_at", lambda *args: 1.0)
    with leading(shop, lambda: None):
        assert shop.node_id in operator.follow("leases --history", operator.sees("overdue"))


def test_leader_keeps_changing(shop: tenure.Coordinator, operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.health.elections.CHANGES", 2)
    terms: queue.Queue[tenure.Lease] = queue.Queue()
    with tenure.LeaderLatch(shop, "poller", on_elected=terms.put):
        for _ in range(2):
            terms.get(timeout=WITHIN_S)
            operator.run("revoke poller")
        assert shop.node_id in operator.follow("leases --history", operator.sees("flapping"))


@pytest.mark.parametrize("noticed_by", ["health", "step-down"])
@pytest.mark.campaign
def test_leader_hangs(
    shop: tenure.Coordinator, operator: Operator, credentials: dict[str, Any], noticed_by: str
) -> None:
    wakes, moved = threading.Event(), threading.Event()
    other = tenure.connect(discover=operator.variables["TENURE_DISCOVER"], node_id="standby", **credentials)
    with other, leading(shop, lambda: wakes.wait(WITHIN_S * 2), late_after=1, lease_time=4):
        advice = operator.sees("hung")
        with leading(other, moved.set):
            if noticed_by == "health":
                operator.follow("revoke", advice)
            else:
                advice = operator.sees("still holds", "step-down poller --wait 1")
                operator.follow("revoke", advice)
            assert moved.wait(WITHIN_S)
        wakes.set()


@pytest.mark.campaign
def test_nobody_takes_over(shop: tenure.Coordinator, operator: Operator, credentials: dict[str, Any]) -> None:
    other = tenure.connect(discover=operator.variables["TENURE_DISCOVER"], node_id="frozen", **credentials)
    with other, tenure.LeaderLatch(shop, "poller") as latch:
        eventually(lambda: latch.is_leader, WITHIN_S)
        standby = ElectionReporter(other, "poller", "latch", tenure.ElectionOptions())
        advice = operator.sees("nobody has taken over", "step-down poller --wait 4 --for 600")
        assert "frozen" in operator.follow("elections", advice)
        standby.leave()
