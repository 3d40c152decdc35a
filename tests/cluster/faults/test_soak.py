"""Run real workers and nodes under random faults and check the history. See also ``python -m tests.cluster.faults.soak``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.faults.soak import soak
from tests.simulation.history.recorder import save

SHORT_S = 6.0
LONG_S = 600.0


def _soak(directory: Path, seconds: float, seed: int) -> None:
    result = soak(directory, seconds, seed)
    if result.violations:
        history = directory / "history.jsonl"
        save(result.history, history)
        pytest.fail("\n".join([*result.lines(), f"to recheck: python -m tests.simulation.history {history}"]))
    assert result.grants > 0
    assert result.increments > 0


@pytest.mark.timeout(400)
@pytest.mark.shows("I1", "I2", "I4", "I5", "I8")
def test_a_short_soak(tmp_path: Path) -> None:
    _soak(tmp_path, SHORT_S, 3)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.shows("I1", "I2", "I4", "I5", "I8")
def test_ten_minutes_of_faults(tmp_path: Path, seed: int, capsys: pytest.CaptureFixture[str]) -> None:
    # Show the soak's progress and which faults this machine does not support.
    with capsys.disabled():
        _soak(tmp_path, LONG_S, seed)
