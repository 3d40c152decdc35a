"""Decides whether a command of ``tenure run`` keeps failing, or has recovered. No I/O.

A command has no calls that could succeed, so it is judged by how long it runs:

1. A command that keeps failing has recovered once it runs twice as long as its failed runs did, but a duration only
   counts if two runs have reached it. If a short outage ends a run of four minutes, that does not show that the
   command always dies after four minutes. See ``_proof_of_recovery_s``.
2. If a command dies together with its process, those deaths count like its failures. A command that kills its whole
   container leaves no error, and it has no successes whose absence could be noticed. See ``crashes_in_a_row``.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence

from tenure.electors.reports import records as reports
from tenure.electors.reports.changes import changes_in_slot
from tenure.electors.reports.reading import REPORT_DELAY_S
from tenure.electors.reports.records import ElectionEntry, ReportedTerm


def has_outlasted(failures: reports.Failures, terms: Sequence[ReportedTerm], now: float) -> bool:
    """Return whether a command was started again, and has since run for long enough to count as recovered.

    This ends the problem in the health check early. Otherwise, the alert would go on for ``COMMAND_STABLE_S`` after a
    fix was deployed. The stored series of failures still lasts that long, so if the command fails again meanwhile, the
    count continues instead of starting at 1.
    """
    failed = [term for term in terms if term.end == "failed" and term.ended >= failures.first - REPORT_DELAY_S]
    last_token = max((term.token for term in failed), default=0)
    # Leave out the runs that lasted ``COMMAND_STABLE_S``. The failure of such a run may have begun the series, but its
    # duration says nothing about how soon the command fails now.
    unstable = [term for term in failed if term.uptime_s(term.ended) < reports.COMMAND_STABLE_S]
    return bool(failed) and _running_s(terms, last_token, now) >= _proof_of_recovery_s(unstable)


def _running_s(terms: Sequence[ReportedTerm], after_token: int, now: float) -> float:
    """Return for how long a command has run since the term ``after_token``, as far as its health checks confirm it."""
    # The time adds up over all later terms. If it started again with each term, a handover would bring back a problem
    # that had already ended.
    unchecked_s = 0.0
    checked_s_by_slot: dict[int, float] = defaultdict(float)
    for term in terms:
        if term.token <= after_token:
            continue
        if term.healthy_s is None:
            unchecked_s = max(unchecked_s, now - term.began)
        else:
            checked_s_by_slot[term.slot] += term.healthy_s
    return max([unchecked_s, *checked_s_by_slot.values()])


def _proof_of_recovery_s(failed: Sequence[ReportedTerm]) -> float:
    """Return how long a command has to run to count as recovered from the ``failed`` terms.

    That is twice the longest duration that two of them have both reached, and at least ``STABLE_S``. For example, after
    runs of 240, 20 and 25 seconds, it is 50 seconds. A single long run does not count, because it may have been healthy
    until the trouble began. The same goes for runs in several slots at the same time, so the two must not overlap.
    """
    repeated = [
        min(earlier.uptime_s(earlier.ended), later.uptime_s(later.ended))
        for earlier, later in itertools.combinations(failed, 2)
        if later.began >= earlier.ended - REPORT_DELAY_S
    ]
    return max(reports.STABLE_S, 2 * max(repeated, default=0.0))


def crashes_in_a_row(entry: ElectionEntry, now: float) -> list[float]:
    """Return when a command died together with its process, in the worst slot that has not recovered from that."""
    recent = [term for term in entry.terms if term.began >= entry.worked and term.slot < entry.max_leaders]
    worst: list[float] = []
    for slot in {term.slot for term in recent}:
        terms = [term for term in recent if term.slot == slot]
        crashes = [change.at for change in changes_in_slot(terms) if change.is_crash]
        if crashes and not _has_outlasted_crashes(terms, now):
            worst = max(worst, crashes, key=len)
    return worst


def _has_outlasted_crashes(terms: Sequence[ReportedTerm], now: float) -> bool:
    """Like ``has_outlasted``, for the terms of one slot, of which at least one has crashed."""
    has_died_again = terms[-1].ended and not terms[-1].end
    if has_died_again:
        return False
    crashed = [
        term._replace(ended=min(term.ended or math.inf, successor.began))
        for term, successor in itertools.pairwise(terms)
        if not term.end
    ]
    return _running_s(terms, crashed[-1].token, now) >= _proof_of_recovery_s(crashed)
