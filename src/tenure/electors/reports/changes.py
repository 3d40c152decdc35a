"""Decides which ends of terms count as unplanned changes of leader. No I/O.

Once a slot has had an unplanned change of leader, a crash counts only if the process had joined since the last such
change, or if its replica has also crashed shortly before. A rollout that kills each old replica in turn is no crash
loop.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from tenure.electors.reports import records as reports
from tenure.electors.reports.records import ReportedTerm

# Two crashes of one replica within this time are not part of a rollout.
CRASH_LOOP_S: Final = 90.0


def unplanned_changes(terms: Sequence[ReportedTerm]) -> list[float]:
    """Return when leaders lost their lease, died, or failed after a stable run, in the slot where most did."""
    worst: list[float] = []
    for slot in {term.slot for term in terms}:
        changes = changes_in_slot([term for term in terms if term.slot == slot])
        worst = max(worst, sorted(change.at for change in changes), key=len)
    return worst


class _Change(NamedTuple):
    at: float
    is_crash: bool


def changes_in_slot(terms: Sequence[ReportedTerm]) -> list[_Change]:
    changes = list[_Change]()
    crashed_at: dict[str, float] = {}
    for term, successor in zip(terms, [*terms[1:], None], strict=True):
        failed_late = term.end == "failed" and term.ended - term.began >= reports.STABLE_S
        if failed_late or term.end == "lost":
            changes.append(_Change(term.ended, is_crash=False))
        elif not term.end and successor is not None:
            # This term's process has crashed. A rollout may kill each old replica in turn, which is no crash loop. So
            # after the first change, a crash counts in only two cases: the process had joined since the last change, so
            # it is a replacement that has died too, or the same replica has crashed within ``CRASH_LOOP_S``.
            is_replacement = not changes or term.joined >= changes[-1].at
            is_next_worker = successor.began - crashed_at.get(term.replica, 0.0) < CRASH_LOOP_S
            if is_replacement or is_next_worker:
                changes.append(_Change(successor.began, is_crash=True))
            crashed_at[term.replica] = successor.began
    return changes
