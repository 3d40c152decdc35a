"""The counting logic of ``bench.kills``, tested with synthetic timestamps."""

from __future__ import annotations

import pytest

from bench.kills import Count, count
from bench.periodic.jobs import EVERY_S, JOBS, TURN_S

pytestmark = pytest.mark.quick

BEGIN_S = 1000.0
TICKS = 3 * JOBS
Lines = list[tuple[str, float, int]]


@pytest.fixture
def lines() -> Lines:
    """The log of a flawless run, including ticks before and after the measured period that must be ignored."""
    return [
        ("started", BEGIN_S - 20, 1),
        *((str(tick % JOBS), BEGIN_S + tick * EVERY_S, 1) for tick in range(-5, TICKS + 5)),
    ]


def test_ticks_dispatched_once_are_counted(lines: Lines) -> None:
    assert count(lines, BEGIN_S, TICKS) == Count(TICKS, 0, 0, 0)


def test_tick_dispatched_by_two_processes_is_a_duplicate(lines: Lines) -> None:
    lines += [("3", BEGIN_S + 3 * EVERY_S + 0.1, 2), ("3", BEGIN_S + 3 * EVERY_S + 2, 3)]
    assert count(lines, BEGIN_S, TICKS) == Count(TICKS - 1, 1, 0, 0)


@pytest.mark.parametrize("turn", [0, 1, 2])
def test_tick_never_dispatched_is_lost(lines: Lines, turn: int) -> None:
    lines.remove(("3", BEGIN_S + 3 * EVERY_S + turn * TURN_S, 1))
    assert count(lines, BEGIN_S, TICKS) == Count(TICKS - 1, 0, 1, EVERY_S)


def test_late_ticks_are_not_lost(lines: Lines) -> None:
    late = [(what, BEGIN_S + 13 if BEGIN_S + 10 <= at < BEGIN_S + 13 else at, process) for what, at, process in lines]
    assert count(late, BEGIN_S, TICKS) == Count(TICKS, 0, 0, 3)


def test_all_ticks_after_a_total_stop_are_lost(lines: Lines) -> None:
    found = count([line for line in lines if line[1] < BEGIN_S + 20], BEGIN_S, TICKS)
    assert (found.once, found.lost) == (TICKS - JOBS, JOBS)
    assert found.pause_s == 15
