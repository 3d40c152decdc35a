"""What ``bench.kills`` counts, for times that a test makes up."""

from __future__ import annotations

import pytest

from bench.kills import Count, count
from bench.periodic.jobs import EVERY_S, JOBS, TURN_S

pytestmark = pytest.mark.fast

BEGIN_S = 1000.0
TICKS = 3 * JOBS
Lines = list[tuple[str, float, int]]


@pytest.fixture
def lines() -> Lines:
    """All is well. The times before and after the run do not count."""
    return [
        ("started", BEGIN_S - 20, 1),
        *((str(tick % JOBS), BEGIN_S + tick * EVERY_S, 1) for tick in range(-5, TICKS + 5)),
    ]


def test_each_time_that_is_handed_out_once_counts(lines: Lines) -> None:
    assert count(lines, BEGIN_S, TICKS) == Count(TICKS, 0, 0, 0)


def test_a_time_that_two_processes_hand_out_counts_as_more_than_once(lines: Lines) -> None:
    lines += [("3", BEGIN_S + 3 * EVERY_S + 0.1, 2), ("3", BEGIN_S + 3 * EVERY_S + 2, 3)]
    assert count(lines, BEGIN_S, TICKS) == Count(TICKS - 1, 1, 0, 0)


@pytest.mark.parametrize("turn", [0, 1, 2])
def test_a_time_that_nobody_hands_out_is_lost(lines: Lines, turn: int) -> None:
    lines.remove(("3", BEGIN_S + 3 * EVERY_S + turn * TURN_S, 1))
    assert count(lines, BEGIN_S, TICKS) == Count(TICKS - 1, 0, 1, EVERY_S)


def test_late_times_are_not_lost(lines: Lines) -> None:
    late = [(what, BEGIN_S + 13 if BEGIN_S + 10 <= at < BEGIN_S + 13 else at, process) for what, at, process in lines]
    assert count(late, BEGIN_S, TICKS) == Count(TICKS, 0, 0, 3)


def test_when_nobody_works_any_more_all_later_times_are_lost(lines: Lines) -> None:
    found = count([line for line in lines if line[1] < BEGIN_S + 20], BEGIN_S, TICKS)
    assert (found.once, found.lost) == (TICKS - JOBS, JOBS)
    assert found.pause_s == 15
