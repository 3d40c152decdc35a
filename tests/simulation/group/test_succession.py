"""A recovery that starts by itself finishes without a loss, wherever it is interrupted."""

from __future__ import annotations

import pytest

from tests.simulation.group.run import play_interrupted

pytestmark = [pytest.mark.shows("M7"), pytest.mark.parametrize("winner", [True, False])]


def interrupt_in(winner: bool, kind: str) -> None:
    calls = play_interrupted(winner)
    assert any(("rename snapshot" if winner else "set-aside/") in call for call in calls)
    for number, call in enumerate(calls, 1):
        if call.startswith(kind):
            assert play_interrupted(winner, number)[number - 1] == call


def test_power_cut_in_each_rename(winner: bool) -> None:
    interrupt_in(winner, "rename")


@pytest.mark.campaign
@pytest.mark.timeout(900)
def test_power_cut_in_each_disk_call(winner: bool) -> None:
    interrupt_in(winner, "")
