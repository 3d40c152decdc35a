"""The run log checker detects overlapping runs, decreasing tokens and unfinished runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.support_run_log import Run, RunLog, check_runs, read_runs


@pytest.mark.shows("I1", "I2")
def test_runs_one_after_the_other_are_good() -> None:
    result = check_runs([Run(2, 12, 2.0, 3.0), Run(1, 11, 1.0, 2.0), Run(1, 13, 3.5, 4.0)])
    assert result.good


@pytest.mark.shows("I1")
def test_two_runs_at_the_same_time_are_found() -> None:
    result = check_runs([Run(1, 11, 1.0, 2.0), Run(2, 12, 1.9, 3.0)])
    assert [(a.token, b.token) for a, b in result.overlaps] == [(11, 12)]
    assert not result.good


@pytest.mark.shows("I1")
def test_a_short_run_inside_a_long_one_does_not_hide_the_next_overlap() -> None:
    result = check_runs([Run(1, 11, 1.0, 9.0), Run(2, 12, 2.0, 3.0), Run(3, 13, 5.0, 6.0)])
    assert [(a.token, b.token) for a, b in result.overlaps] == [(11, 12), (11, 13)]


@pytest.mark.shows("I1")
def test_a_run_without_an_end_overlaps_whatever_follows() -> None:
    result = check_runs([Run(1, 11, 1.0), Run(2, 12, 2.0, 3.0), Run(3, 13, 4.0, 5.0)])
    assert len(result.overlaps) == 2


@pytest.mark.parametrize("second", [11, 10])
@pytest.mark.shows("I2")
def test_a_token_that_does_not_rise_is_found(second: int) -> None:
    result = check_runs([Run(1, 11, 1.0, 2.0), Run(2, second, 2.5, 3.0)])
    assert [(a.token, b.token) for a, b in result.token_decreases] == [(11, second)]


def test_a_log_reads_back_what_was_written(tmp_path: Path) -> None:
    log = RunLog(tmp_path / "runs")
    log.begin(7)
    log.end(7)
    log.begin(9)
    log.close()
    first, second = read_runs(tmp_path / "runs", 3)
    assert (first.worker, first.token, second.token) == (3, 7, 9)
    assert first.end is not None
    assert first.start <= first.end <= second.start
    assert second.end is None


def test_a_missing_log_has_no_runs(tmp_path: Path) -> None:
    assert read_runs(tmp_path / "none", 1) == []
