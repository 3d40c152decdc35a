"""This release shares a rate limit with the released commit, whose own code runs here."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.formats import program_rate_limit
from tests.formats.program_rate_limit import AT_MOST, admitted
from tests.support.project_files import ROOT

pytestmark = [pytest.mark.full, pytest.mark.shows("V43")]
Admitted = Callable[..., int]
HOUR_S = 3600


@pytest.fixture
def released(released_source: Path) -> Admitted:
    def run(url: str, most: int, per_s: float, wait_s: float = 0.0) -> int:
        command = [sys.executable, "-m", program_rate_limit.__name__, url, str(most), str(per_s), str(wait_s)]
        environ = {**os.environ, "PYTHONPATH": str(released_source)}
        count, module = subprocess.check_output(command, cwd=ROOT, env=environ, text=True).split(maxsplit=1)
        assert module.startswith(str(released_source))
        return int(count)

    return run


def test_each_release_counts_the_calls_of_the_other(released: Admitted, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/tenure.db"
    assert (released(url, 1, HOUR_S), admitted(url, 6, HOUR_S)) == (1, 6)
    assert (released(url, 2, HOUR_S), admitted(url, 1, HOUR_S)) == (2, 1)
    # A waiter rewrites the document, and must keep the times of the calls.
    assert (released(url, AT_MOST, HOUR_S, 0.3), admitted(url, AT_MOST, HOUR_S)) == (2, 0)


def test_release_takes_over_a_full_limit_after_its_period(released: Admitted, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/tenure.db"
    began = time.monotonic()
    assert admitted(url, AT_MOST, 3) == AT_MOST
    assert released(url, 1, 3, 60) == 1
    assert time.monotonic() - began > 3
    assert released(url, AT_MOST, 3, 60) == admitted(url, AT_MOST, 3, 60) == AT_MOST
