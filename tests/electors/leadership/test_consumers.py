"""Each way to write a consumer meets each change of leader, and is judged by its own record."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from typing import Any, get_args

import pytest

from tenure.electors.leadership.stopping import STOP_AFTER_S
from tests.electors.leadership.support_consumers import LONG_S, SHORT_S, Change, Consumer, Handler, Loop, Style, play

FORMS: list[tuple[Style, Handler]] = [
    ("sequential", "coroutine"),
    ("sequential", "to_thread"),
    ("sequential", "blocking"),
    ("gather", "coroutine"),
    ("gather", "to_thread"),
    ("return_exceptions", "coroutine"),
    ("return_exceptions", "to_thread"),
    ("TaskGroup", "coroutine"),
    ("TaskGroup", "to_thread"),
    ("pool", "blocking"),
]
# These acknowledged messages that they had not sent, at a shutdown.
INCIDENTS = [
    Consumer("return_exceptions", "to_thread", "checks_stop", catches_all=False, timeout=60, step_s=SHORT_S),
    Consumer("return_exceptions", "to_thread", "ignores_stop", catches_all=False, timeout=60, step_s=SHORT_S),
    Consumer("TaskGroup", "to_thread", "checks_stop", catches_all=True, timeout=60, step_s=SHORT_S),
    Consumer("return_exceptions", "coroutine", "drains", catches_all=False, timeout=60, step_s=SHORT_S),
]
# The full tier runs one row in so many. As a prime, this keeps in step with none of the columns.
SAMPLE_EVERY = 17


def rows() -> Iterator[Any]:
    table = itertools.product(FORMS, get_args(Loop), (False, True), (None, 60), (SHORT_S, LONG_S), get_args(Change))
    for index, ((style, handler), loop, catches_all, timeout, step_s, change) in enumerate(table):
        consumer = Consumer(style, handler, loop, catches_all, timeout, step_s)
        marks = []
        if consumer in INCIDENTS and change == "shutdown":
            marks.append(pytest.mark.shows("T1"))
        elif index % SAMPLE_EVERY:
            marks.append(pytest.mark.campaign)
        if style == "TaskGroup":
            marks.append(pytest.mark.skipif(sys.version_info < (3, 11), reason="TaskGroup is new in Python 3.11"))
        yield pytest.param(consumer, change, marks=marks, id=f"{consumer}-{change}")


# The consumers that go wrong. Each rule must match exactly.


def is_cancelled_in_its_step(consumer: Consumer, change: Change) -> bool:
    """Without a timeout, a coroutine has 10 seconds for each step. Only a step-down waits for one with a pause."""
    is_hurried = consumer.pause is None or change == "shutdown"
    return consumer.handler != "blocking" and consumer.timeout is None and consumer.step_s > STOP_AFTER_S and is_hurried


def ends_at_the_first_refused_handler(consumer: Consumer, change: Change) -> bool:
    """With a pause, a heartbeat raises in the middle of a long batch, and these two do not wait for other threads."""
    if consumer.style not in ("gather", "TaskGroup") or consumer.step_s == SHORT_S:
        return False
    if consumer.loop == "one_batch":
        # A step-down lets a call run for its whole timeout.
        return change == "shutdown" or consumer.timeout is None
    return consumer.loop == "drains" and not consumer.catches_all


def leaves_a_thread_behind(consumer: Consumer, change: Change) -> bool:
    ends_early = is_cancelled_in_its_step(consumer, change) or ends_at_the_first_refused_handler(consumer, change)
    return consumer.handler == "to_thread" and ends_early


def does_not_stop(consumer: Consumer, change: Change) -> bool:
    """The loop ignores its ``stop`` or swallows NotLeaderError, and is not cancelled before that is reported."""
    swallows_errors = consumer.catches_all or consumer.style in ("return_exceptions", "pool")
    is_blocking = consumer.handler == "blocking"
    if change == "lost_lease":
        return is_blocking and swallows_errors and consumer.loop in ("drains", "ignores_stop")
    if consumer.loop == "ignores_stop":
        return not is_cancelled_in_its_step(consumer, change)
    if consumer.loop == "drains" and swallows_errors:
        # Heartbeats in tasks end by cancelling the function, but a TaskGroup prefers the errors of its other tasks.
        is_cancelled_by_heartbeat = consumer.handler == "coroutine" and consumer.style != "TaskGroup"
        # Without a timeout, a shutdown cancels after 10 seconds.
        is_cancelled = is_cancelled_by_heartbeat or (change == "shutdown" and consumer.timeout is None)
        return is_blocking or not is_cancelled
    return False


def longest_wait_s(consumer: Consumer, change: Change) -> float:
    """Return how long the new leader may take to begin, if the old one stops."""
    if change == "lost_lease":
        return 12
    batch_s = consumer.step_s if consumer.style == "sequential" else 2 * consumer.step_s
    if consumer.pause is None:
        return batch_s + 2
    allowed_s = consumer.timeout if consumer.timeout and change == "step_down" else STOP_AFTER_S
    return allowed_s + batch_s + 2


@pytest.mark.parametrize(("consumer", "change"), list(rows()))
def test_consumer_loses_nothing_and_its_work_moves_or_is_reported(consumer: Consumer, change: Change) -> None:
    outcome = play(consumer, change)
    assert outcome.unsent == 0
    if change != "lost_lease":
        assert outcome.overlaps == leaves_a_thread_behind(consumer, change)
    if does_not_stop(consumer, change):
        assert outcome.reported_after_s is not None
    else:
        assert (outcome.problems, outcome.still_runs) == (set(), False)
        assert outcome.moved_after_s is not None
        assert outcome.moved_after_s < longest_wait_s(consumer, change)
