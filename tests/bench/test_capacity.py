"""The formulas of docs/capacity.md still describe the job engine."""

from __future__ import annotations

import pytest

from bench.capacity import model, simulation
from bench.capacity.__main__ import TOLERANCE, excessive_growth


def test_ten_times_as_many_workers_and_runs_cost_at_most_fifteen_times_as_much() -> None:
    few, many = (simulation.simulate(workers, workers / 2) for workers in (3, 30))
    assert excessive_growth(few, many) == []
    assert many.load == pytest.approx(model.namespace("redis", 30, 15), rel=TOLERANCE)
