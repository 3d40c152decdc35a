"""Explores every order of the steps in a succession at new addresses, with the product's own ``decide``.

Three voters and a spare that has caught up have all moved. Each decides from its own state and, for each of the others,
from any report that it has ever made, or from none.
"""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Callable, Collection, Iterator
from typing import Any

import pytest

from tenure.cluster.group import succession
from tenure.cluster.protocol.status import Report

VOTERS = "ABC"
REPLICAS = VOTERS + "D"
LEFT = b""

Decide = Callable[[Report, Collection[Report]], succession.SuccessionStep]
Logs = tuple[int, ...]
"""The length of each replica's log."""
Saved = tuple[bytes, ...]
"""What one replica has saved so far: first ``LEFT``, and then each successor that it has named."""
State = tuple[Saved, ...]


def rankings() -> Iterator[Logs]:
    """Yield each way to rank the logs, including ties. The voters are interchangeable."""
    lengths = range(1, len(REPLICAS) + 1)
    for voters, spare in itertools.product(itertools.combinations_with_replacement(lengths, len(VOTERS)), lengths):
        logs = (*voters, spare)
        if len(set(logs)) == max(logs):
            yield logs


def report(name: str, length: int, saved: Saved) -> Report:
    return Report(
        address=f"new-{name}",
        incarnation=name.encode(),
        cluster_id=b"old",
        voters=len(VOTERS),
        has_data=True,
        passive=True,
        position=(1, length),
        data_of=name,
        members=tuple((voter, b"") for voter in VOTERS),
        established=name in VOTERS,
        left=bool(saved),
        candidacy=name.encode() if saved else b"",
        successor=saved[-1] if saved else b"",
    )


def next_states(decide: Decide, logs: Logs, state: State, *, stale: bool) -> Iterator[State]:
    """Yield the states after one step of one replica. With ``stale``, reports may be out of date or missing."""
    reports = [
        [report(name, length, saved[:steps]) for steps in range(len(saved) + 1)]
        for name, length, saved in zip(REPLICAS, logs, state, strict=True)
    ]
    for index, saved in enumerate(state):
        me = reports[index][-1]
        others = reports[:index] + reports[index + 1 :]
        visible: list[list[Report | None]] = [[None, *each] if stale else [each[-1]] for each in others]
        for answers in itertools.product(*visible):
            step = decide(me, [each for each in answers if each is not None])
            if step.action == "wait":
                continue
            new = {"leave": LEFT, "name": step.successor, "found": me.candidacy}[step.action]
            if saved[-1:] != (new,):
                yield (*state[:index], (*saved, new), *state[index + 1 :])


def check(decide: Decide, logs: Logs, state: State) -> None:
    winners = [index for index, name in enumerate(REPLICAS) if name.encode() in state[index]]
    assert len(winners) <= 1, f"two winners: {logs} {state}"
    assert all(logs[index] >= max(logs[: len(VOTERS)]) for index in winners), f"an old log wins: {logs} {state}"
    # The number of steps is bounded and there is always a next one, so a winner emerges once the reports are current.
    assert max(map(len, state)) <= len(REPLICAS) + 1, f"the votes go in circles: {logs} {state}"
    assert winners or any(next_states(decide, logs, state, stale=False)), f"no winner: {logs} {state}"


def explore(decide: Decide) -> None:
    for logs in rankings():
        pending: list[State] = [((),) * len(REPLICAS)]
        seen = set(pending)
        while pending:
            state = pending.pop()
            check(decide, logs, state)
            found = set(next_states(decide, logs, state, stale=True)) - seen
            seen |= found
            pending += sorted(found)


@pytest.mark.shows("I9")
def test_exactly_one_replica_wins_and_no_voter_has_a_later_log() -> None:
    explore(succession.decide)


@pytest.mark.parametrize(
    ("rule", "broken", "failure"),
    [
        pytest.param("and _may_choose(me, holders):", ":", "two winners|circles", id="chooses again at any time"),
        pytest.param("_may_choose(me, holders):", "not me.successor:", "no winner", id="never chooses again"),
        pytest.param("best is me and not me.successor:", "best is me:", "two winners", id="wins after naming another"),
        pytest.param("if undecided else", "if False else", "two winners", id="does not wait for the votes"),
    ],
)
def test_exploration_finds_a_broken_rule(rule: str, broken: str, failure: str) -> None:
    source = inspect.getsource(succession.decide)
    assert source.count(rule) == 1
    namespace: dict[str, Any] = dict(vars(succession))
    exec(source.replace(rule, broken), namespace)
    with pytest.raises(AssertionError, match=failure):
        explore(namespace["decide"])
