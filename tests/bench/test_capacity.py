"""The formulas of docs/capacity.md still describe the job engine."""

from __future__ import annotations

import pytest

from bench.capacity import costs, model, simulation
from bench.capacity.__main__ import TOLERANCE, deviations


def test_simulated_requests_and_notifications_match_the_formulas() -> None:
    load, expected = simulation.simulate(workers=10, runs_per_s=1.0).load, model.namespace("redis", 10, 1.0)
    assert load.requests == pytest.approx(expected.requests, rel=TOLERANCE)
    assert load.notifications == pytest.approx(expected.notifications, rel=TOLERANCE)


@pytest.mark.campaign
@pytest.mark.parametrize("backend", model.BACKENDS)
def test_requests_on_real_servers_match_the_formulas(backend: str) -> None:
    measured, _ = costs.measure(backend, print)
    assert deviations(measured) == []
