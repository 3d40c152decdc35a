"""The function that all exponential backoffs share."""

from __future__ import annotations

import pytest

from tenure.runtime.backoff import doubled

pytestmark = pytest.mark.quick


def test_a_pause_doubles_within_its_limits() -> None:
    assert [doubled(pause_s, min_s=1, max_s=5) for pause_s in (0, 1, 2, 4, 5)] == [1, 2, 4, 5, 5]


def test_any_number_of_failures_ends_at_the_maximum() -> None:
    assert [doubled(0.5, times=times, max_s=30) for times in (0, 1, 5, 6, 10**6)] == [0.5, 1, 16, 30, 30]


def test_the_minimum_wins_over_a_lower_maximum() -> None:
    assert doubled(4, min_s=10, max_s=8) == 10
