"""What the replicas have done, and the safety checks on it."""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

EXCLUSIVE: Final = ("leader", "tenant", "lock")
STEPS: Final = ("charge", "ship")


class Entry(NamedTuple):
    """One piece of work.

    Attributes:
        value: the fencing token for the kinds in ``EXCLUSIVE``, and the idempotency key for those in ``STEPS``.
        began, ended: on the machine's monotonic clock.
    """

    kind: str
    subject: str
    value: Any
    replica: str
    release: str
    process: int
    began: float
    ended: float

    @property
    def who(self) -> str:
        return f"{self.replica} ({self.release})"


def read(path: Path) -> list[Entry]:
    *lines, _unfinished = path.read_bytes().split(b"\n")
    return [Entry(*json.loads(line)) for line in lines]


def violations(entries: list[Entry], killed: Collection[int]) -> Iterator[str]:
    """Describe everything that must never happen. ``killed`` has the ids of the processes that got SIGKILL."""
    by_work = defaultdict[tuple[str, str], list[Entry]](list)
    for entry in sorted(entries, key=lambda each: each.began):
        by_work[entry.kind, entry.subject].append(entry)
        if entry.kind == "misread":
            yield f"{entry.who} has misread a step's result in run {entry.subject}: {entry.value}"
    for (kind, subject), calls in by_work.items():
        for before, after in itertools.pairwise(calls):
            if fault := _fault(before, after, killed):
                yield f"{kind} {subject} {fault}: in {before.who} and in {after.who}"


def _fault(before: Entry, after: Entry, killed: Collection[int]) -> str:
    """Return what is wrong with two consecutive calls for the same work, if anything."""
    if before.kind in EXCLUSIVE:
        if after.began < before.ended:
            return "had two holders at once"
        is_same_lease = (after.process, after.value) == (before.process, before.value)
        if after.value <= before.value and not is_same_lease:
            return f"had the token {after.value} after {before.value}"
    elif before.kind in STEPS:
        if after.value != before.value:
            return "was repeated with another idempotency key"
        # A process that is killed cannot save the result of its call.
        if before.process not in killed:
            return "was repeated"
    elif before.kind == "schedule":
        return "ran twice"
    return ""
