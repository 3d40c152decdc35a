"""Keeps one entry of this process's report up to date as terms begin, succeed, fail and end. No I/O."""

from __future__ import annotations

from typing import Any, Final

from tenure.electors.reports import records as reports
from tenure.electors.reports.progress import ReadProgress, merged_progress
from tenure.electors.reports.records import ElectionEntry, Failures, ReportedKey, ReportedTerm, TermEnd

# A local time is converted to the backend's clock by adding the estimated offset between the two clocks. That offset is
# only updated when it changes by more than this, so that the same event does not get a slightly different time in each
# report.
OFFSET_TOLERANCE_S: Final = 0.5


class LocalEntry:
    """The participants of one election in this process that share a node id. Times are on the local clock."""

    def __init__(self, entry: ElectionEntry) -> None:
        self.entry = entry
        self._failed_terms: set[int] = set()
        # For each running term, by token, a function that returns its progress. It is called whenever a report is
        # written, so that a leader's calls need not cause a write each.
        self._followed: dict[int, ReadProgress] = {}
        # After a success, ``current`` keeps moving ``worked`` forward to the present, but not beyond this time. That
        # also ends a failure of the previous leader whose timestamp is slightly later than the success. See
        # ``succeed``. It is None before the first success, and after a failure or the end of the term.
        self._success_covers: float | None = None
        # For a supervisor, the failures of each key, and the time at which they stop counting.
        self.keys: dict[str, tuple[Failures, float]] = {}
        # The warning about an unexpected error in this module, and the time of that error. It is never cleared, because
        # the entry has missed a change and may be wrong from then on.
        self._bug: tuple[str, float] | None = None

    def update(self, **fields: Any) -> None:
        self.entry = self.entry._replace(**fields)

    def join(self, now: float, described: ElectionEntry) -> None:
        entry = self.entry
        self.update(
            active=entry.active + 1,
            joined=entry.joined if entry.active else now,
            expected_interval=described.expected_interval,
            expected_since=entry.expected_since if entry.active else now,
            max_leaders=described.max_leaders,
            lease_time=described.lease_time,
            strategy=described.strategy,
            replica=described.replica,
        )

    def leave(self, now: float, orderly: bool) -> None:
        self.update(at=now, active=self.entry.active - 1)
        if not self.entry.active:
            self._followed.clear()
        if orderly:
            self._end_in_order(now)
        else:
            self.update(died=now)

    def close(self, now: float) -> None:
        for term in self.entry.terms:
            self.end_term(now, term.token, "planned")
        self.update(at=now, active=0, troubled_keys=(), unnamed_failing=0)
        self._end_in_order(now)

    def _end_in_order(self, now: float) -> None:
        self.update(closed=now)
        # At an orderly exit, the last term of a latch or command counts as a success if it ended well, however short
        # it was. For a command, that means that it ran to completion. One that was merely stopped may have been about
        # to fail again. For leaders and supervisors, only their calls can succeed.
        good_ends = ("completed",) if self.entry.kind == "command" else ("planned", "completed")
        if self.entry.terms and self.entry.terms[-1].end in good_ends:
            self._worked(self.entry.terms[-1])

    def begin_term(self, now: float, token: int, slot: int, node_id: str, choice: str) -> None:
        term = ReportedTerm(token, slot, self.entry.joined, now, node_id=node_id, replica=self.entry.replica)
        terms = (*self.entry.terms, term)
        self.update(terms=terms[-reports.TERMS_KEPT :], node_id=node_id, choice=choice, acquire_error="")

    def set_healthy(self, now: float, token: int, healthy_s: float) -> None:
        terms = (term._replace(healthy_s=healthy_s) if term.token == token else term for term in self.entry.terms)
        self.update(terms=tuple(terms))

    def follow(self, now: float, token: int, read: ReadProgress) -> None:
        self._followed[token] = read

    def end_term(self, now: float, token: int, end: TermEnd) -> None:
        if read := self._followed.pop(token, None):
            self.update(progress=merged_progress((*self.entry.progress, read(now))))
        self._success_covers = None
        terms = list(self.entry.terms)
        for index, term in enumerate(terms):
            if term.token == token and not term.end:
                terms[index] = term._replace(ended=now, end=end)
                # For a latch or command, a handover counts as a success if the term was stable. Work that is handed
                # over sooner may have been about to fail. ``_end_in_order`` has the rule for an orderly exit.
                if end == "planned" and term.uptime_s(now) >= self._stable_s:
                    self._worked(term)
        self.update(terms=tuple(terms))

    def succeed(self, now: float) -> None:
        self.update(worked=now)
        # This success also ends the failures that are dated shortly after it, because the previous leader's failure may
        # carry a later time. That process only estimates the backend's clock, and may not learn of a revocation until
        # its next renewal. For example, its lease is revoked at second 0, this leader succeeds at second 1, and it
        # records its failure at second 3. Without the margin, the election would seem to be failing.
        self._success_covers = now + self.entry.lease_time + 2 * OFFSET_TOLERANCE_S

    def fail_slowly(self, now: float, late_in_s: float) -> None:
        slow = (*self.entry.slow_failures, reports.SlowFailure(now, now + late_in_s))
        self.update(slow_failures=slow[-reports.FAILURE_TIMES_KEPT :])

    def fail(self, now: float, message: str) -> None:
        self._success_covers = None
        entry = self.current(now)
        self._failed_terms = {term.token for term in entry.terms if not term.end}
        # ``current`` has just updated ``worked``. So if a latch or command had a stable term before this failure, the
        # failure begins a new series.
        self.update(failures=reports.with_failure(entry.failures, entry.worked, entry.node_id, message, now))

    def apply(self, now: float) -> None:
        self.update(worked=now)

    def block(self, now: float, message: str) -> None:
        self.update(acquire_error=message)

    def warn(self, now: float, message: str) -> None:
        self.update(warning=message, warned=self.entry.warned if self.entry.warning else now)

    def note_bug(self, now: float, warning: str) -> None:
        self._bug = self._bug or (warning, now)

    def hang(self, now: float, message: str) -> None:
        self.update(hang=message, hang_since=self.entry.hang_since if self.entry.hang else now)

    def notice(self, now: float, message: str) -> None:
        self.update(notice=message)

    def fail_key(self, now: float, key: str, message: str, again_in_s: float) -> None:
        before, until = self.keys.get(key, (None, now))
        failures = reports.with_failure(before if now < until else None, 0.0, self.entry.node_id, message, now)
        self.keys[key] = failures, now + again_in_s + reports.STABLE_S
        self.update(failures=failures)

    def clear_key(self, now: float, key: str) -> None:
        self.keys.pop(key, None)

    def mark_keys(self, now: float, keys: tuple[ReportedKey, ...]) -> None:
        self.entry = self.entry._replace(troubled_keys=keys, unnamed_failing=0).naming_keys(reports.KEYS_NAMED)

    def current(self, now: float) -> ElectionEntry:
        """Return the entry, after taking into account the time that has passed without a failure."""
        if self._bug is not None:
            self.update(warning=self._bug[0], warned=self._bug[1])
        if self._success_covers is not None:
            self.update(worked=min(now, self._success_covers))
        for term in self.entry.terms:
            if not term.end and term.uptime_s(now) >= self._stable_s:
                self._worked(term)
        if self.entry.kind == "supervisor" and self.entry.failures is not None:
            self.keys = {key: each for key, each in self.keys.items() if now < each[1]}
            failing = [failures for failures, _ in self.keys.values()]
            worst = max(failing, key=lambda each: each.total, default=self.entry.failures)
            self.update(failures=worst, worked=0.0 if failing else worst.times[-1])
        if not self._followed:
            return self.entry
        # The progress of running terms is returned, but not stored in ``self.entry``. A call that is unfinished now may
        # still raise, and must then no longer count as unfinished.
        running = (read(now) for read in self._followed.values())
        return self.entry._replace(progress=merged_progress((*self.entry.progress, *running)))

    @property
    def _stable_s(self) -> float:
        return reports.COMMAND_STABLE_S if self.entry.kind == "command" else reports.STABLE_S

    def _worked(self, term: ReportedTerm) -> None:
        if term.token not in self._failed_terms and self.entry.kind in reports.WITHOUT_CALLS:
            self.update(worked=max(self.entry.worked, term.began))
