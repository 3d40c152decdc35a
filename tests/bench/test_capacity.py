"""The formulas of docs/capacity.md still describe the job engine."""

from __future__ import annotations

import pytest

from bench.capacity import costs, model, simulation
from bench.capacity.__main__ import compared, deviations, excessive_growth, runs_per_s


@pytest.mark.parametrize("workers", [6, pytest.param(100, marks=[pytest.mark.campaign, pytest.mark.timeout(3600)])])
def test_simulated_costs_match_the_formulas_and_grow_with_the_number_of_workers(workers: int) -> None:
    few, many = (simulation.simulate(each, runs_per_s(each)) for each in (workers, 10 * workers))
    assert excessive_growth(few, many) == []
    assert deviations([*compared(few), *compared(many)]) == []


@pytest.mark.campaign
@pytest.mark.parametrize("backend", model.BACKENDS)
def test_requests_on_real_servers_match_the_formulas(backend: str) -> None:
    measured, _ = costs.measure(backend, print)
    assert deviations(measured) == []
