"""The logs, disk usage and memory of a mostly idle group stay bounded over hours with frequent restarts (E9).

These tests run without the observer, because it keeps every command and would distort the memory measurement.
"""

from __future__ import annotations

import pytest

from tests.simulation.cluster.growth import (
    play,
)


@pytest.mark.shows("E9")
def test_resources_stay_bounded_for_two_hours() -> None:
    play(2)
