"""The last success in each slot of a leader, and from when a slot is overdue. This module does no I/O.

The health check's other rules name causes, and there is always one more cause. This one only asks when the work last
succeeded, as Prometheus advises for batch jobs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from tenure.core.problems import NO_WORKER_S

# A slot's longest unfinished calls do not count toward its delay: one that runs, and one that a rollout interrupted. If
# all were excused, a call that is always killed would never be reported.
EXCUSED_CALLS: Final = 2
# The longest are chosen from this many of the latest.
UNFINISHED_KEPT: Final = 8


class ExpectedInterval(NamedTuple):
    """The ``pause`` and ``late_after`` of a leader, in seconds. An endless function has a pause of 0."""

    pause: float
    late_after: float


# For the command of ``tenure run``, which counts as succeeding for as long as it runs.
ALWAYS_RUNNING: Final = ExpectedInterval(0.0, NO_WORKER_S)


class UnfinishedCall(NamedTuple):
    """The last call of the term with this token, which has not succeeded, raised or hung in ``seconds``."""

    token: int
    seconds: int


class SlotProgress(NamedTuple):
    """When a slot's function last ``succeeded``, or 0, in the term with which ``token``, and its calls since then."""

    slot: int
    succeeded: float = 0.0
    token: int = 0
    unfinished: tuple[UnfinishedCall, ...] = ()


# Returns the progress of one term at the given time. It must be thread-safe.
ReadProgress = Callable[[float], SlotProgress]


def merged_progress(parts: Iterable[SlotProgress]) -> tuple[SlotProgress, ...]:
    """Combine what is known about each slot. Tokens give the order, because the processes' clocks may differ."""
    by_slot: dict[int, list[SlotProgress]] = defaultdict(list)
    for part in parts:
        by_slot[part.slot].append(part)
    merged = []
    for _, known in sorted(by_slot.items()):
        latest = max(known, key=lambda each: (each.token, each.succeeded))
        calls = sorted(call for each in known for call in each.unfinished if call.token >= latest.token)
        # A call may have been reported twice, and then its longer duration wins.
        by_token = {call.token: call for call in calls}
        merged.append(latest._replace(unfinished=tuple(by_token.values())[-UNFINISHED_KEPT:]))
    return tuple(merged)


def overdue_at(progress: SlotProgress, expected_interval: ExpectedInterval, counted_from: float) -> float:
    """Return from when a slot is overdue, unless it succeeds first or its running call goes on.

    Args:
        counted_from: no success was expected before this time.
    """
    due = max(counted_from, progress.succeeded + expected_interval.pause) if progress.succeeded else counted_from
    excused_s = sum(sorted(call.seconds for call in progress.unfinished)[-EXCUSED_CALLS:])
    # A rollout may leave the work without a process for ``NO_WORKER_S``.
    return due + max(expected_interval.late_after, NO_WORKER_S) + excused_s
