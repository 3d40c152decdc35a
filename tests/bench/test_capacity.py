"""The formulas of docs/capacity.md still describe the job engine."""

from __future__ import annotations

import pytest

from bench.capacity import costs, model, simulation
from bench.capacity.__main__ import TOLERANCE, deviations, excessive_growth, runs_per_s


def test_ten_times_as_many_workers_and_runs_cost_at_most_fifteen_times_as_much() -> None:
    few, many = (simulation.simulate(workers, workers / 2) for workers in (3, 30))
    assert excessive_growth(few, many) == []
    assert many.load == pytest.approx(model.namespace("redis", 30, 15), rel=TOLERANCE)


@pytest.mark.campaign
@pytest.mark.timeout(3600)
def test_thousand_workers_cost_at_most_fifteen_times_as_much_as_a_hundred() -> None:
    few, many = (simulation.simulate(workers, runs_per_s(workers)) for workers in (100, 1000))
    assert excessive_growth(few, many) == []


@pytest.mark.campaign
@pytest.mark.timeout(900)
@pytest.mark.parametrize("backend", model.BACKENDS)
def test_requests_on_real_servers_match_the_formulas(backend: str) -> None:
    measured, _ = costs.measure(backend, print)
    assert deviations(measured) == []
