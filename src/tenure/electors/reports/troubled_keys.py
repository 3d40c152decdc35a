"""Combines what is known about the failing and waiting keys of a supervisor. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from tenure.electors.reports.records import ElectionEntry
from tenure.electors.reports.unfinished_keys import UnfinishedKey, describe_unfinished


@dataclass(frozen=True, slots=True)
class TroubledKey:
    """A key of a supervisor whose latest call has not succeeded.

    Attributes:
        state: ``"waiting"`` after ``NotDone(retry_after=...)``, until that has gone on for too long.
        reason: usually the type and text of the latest exception.
        node_id: the key's holder, or an empty string.
    """

    key: str
    state: Literal["failing", "waiting"]
    reason: str
    node_id: str


def troubled_keys(
    running: Sequence[ElectionEntry], late_keys: Sequence[UnfinishedKey], holders: Mapping[str, str], now: float
) -> tuple[tuple[TroubledKey, ...], int]:
    """Return the keys that are named, the failing ones first, and the number of all failing keys."""
    reasons = {each.key: describe_unfinished([each], now) for each in late_keys}
    failing = set(reasons)
    reported = [(entry.node_id, each) for entry in running for each in entry.troubled_keys]
    # Two processes may report a key that has just moved. Its holder comes last, and so has the last word.
    for _, each in sorted(reported, key=lambda pair: pair[0] == holders.get(pair[1].key)):
        reasons[each.key] = each.reason
        if each.is_failing:
            failing.add(each.key)
    found = tuple(
        TroubledKey(key, "failing" if key in failing else "waiting", reasons[key], holders.get(key, ""))
        for key in sorted(reasons, key=lambda key: (key not in failing, key))
    )
    # A key that is only known from its record may be one of those that its holder has counted without naming it.
    named_failing = {each.key for _, each in reported if each.is_failing}
    return found, max(len(failing), len(named_failing) + sum(entry.unnamed_failing for entry in running))
