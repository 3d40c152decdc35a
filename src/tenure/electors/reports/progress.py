"""The last success in each slot of a leader, and from when a slot is overdue. This module does no I/O.

The health check's other rules each detect one cause of trouble, such as an exception or a hang, and no list of causes
is complete. This rule only asks when the work last succeeded, so it also covers causes that nobody has foreseen.
Prometheus advises the same for batch jobs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from tenure.core.problems import NO_WORKER_S

# A slot's deadline is extended by the durations of this many unfinished calls, the longest ones. Two allow for a long
# call that a rollout has interrupted, and for the call that repeats it. If every call extended the deadline, a call
# that is always killed would never be reported.
EXCUSED_CALLS: Final = 2
# How many of a slot's latest unfinished calls are kept. The longest are chosen from these.
UNFINISHED_KEPT: Final = 8


class ExpectedInterval(NamedTuple):
    """The ``pause`` and ``late_after`` of a leader, in seconds. An endless function has a pause of 0."""

    pause: float
    late_after: float


# For the command of ``tenure run``, which counts as succeeding for as long as it runs.
ALWAYS_RUNNING: Final = ExpectedInterval(0.0, NO_WORKER_S)


class UnfinishedCall(NamedTuple):
    """A call that has run for ``seconds`` without succeeding, raising or hanging.

    It is either still running or was interrupted. Only the last call of a term can be unfinished, so the term's
    ``token`` identifies it.
    """

    token: int
    seconds: int


class SlotProgress(NamedTuple):
    """The last success in one slot of a leader, and the calls that have not finished since.

    Attributes:
        succeeded: the time of the last success, or 0 if there has been none.
        token: the token of the term in which that success happened, or 0.
        unfinished: the unfinished calls since then, oldest first.
    """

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
    """Return the time at which a slot becomes overdue, as far as is known now.

    That is ``pause`` plus ``late_after`` after the last success, plus the durations of the two longest unfinished
    calls. So the result moves forward with each success, and while one of those two calls keeps running. For example,
    with ``pause=60``, ``late_after=600`` and calls that are always killed after 200 seconds, the slot is overdue 60 +
    600 + 2 * 200 seconds after its last success.

    Args:
        counted_from: no success was expected before this time.
    """
    due = max(counted_from, progress.succeeded + expected_interval.pause) if progress.succeeded else counted_from
    excused_s = sum(sorted(call.seconds for call in progress.unfinished)[-EXCUSED_CALLS:])
    # A ``late_after`` below ``NO_WORKER_S`` counts as that long, because an ordinary rollout may leave the work without
    # any process for that time.
    return due + max(expected_interval.late_after, NO_WORKER_S) + excused_s
