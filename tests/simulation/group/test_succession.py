"""A recovery that starts by itself finishes without a loss, wherever it is interrupted."""

from __future__ import annotations

import itertools
from functools import partial

import pytest

from tests.simulation.group.run import play_interrupted


@pytest.mark.shows("M7")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("winner", "late_call"), [(True, "rename snapshot"), (False, "set-aside/")])
def test_power_cut_in_every_disk_call(winner: bool, late_call: str) -> None:
    calls = list(itertools.takewhile(bool, map(partial(play_interrupted, winner), itertools.count(1))))
    assert any(late_call in call for call in calls)
