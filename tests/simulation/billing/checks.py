"""Judges a year by the shop's invoices, the calendar and the events, without asking tenure what it has done.

The shop itself reports an invoice that is paid twice, or marked paid without money.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Sequence
from datetime import date

from tests.simulation.billing.programs import Program
from tests.simulation.billing.shop import DAY, HOUR, Invoice, Shop, moment
from tests.simulation.jobs.processes import START, Timeline
from tests.simulation.violation import Violation

# The default ``late_after``, and time for the work itself.
LATE_AFTER_S = 600.0
LATE_S = LATE_AFTER_S + 120.0
RETENTION_S = 7 * DAY
MAIL_RETENTION_S = 31 * DAY
SCHEDULED_RUNS_KEPT = 20
# The latest scheduled runs, and the records of the two jobs and their workers.
FIXED_RECORDS = SCHEDULED_RUNS_KEPT + 20
RECORD_BYTES = 1000
# Once nothing is wrong any more, the operator gets this many rounds to make the health check green.
ROUNDS_MAX = 4
OUTAGES = {"service down", "database down"}
# The events that can explain each kind of problem. Declines, returns and deployments explain none, and neither do
# extra runs by themselves.
CAUSES = {
    "incident": {"failover"},
    "no_worker": {"workers down"},
    "storage_nearly_full": {"peak"},
    "failed": {*OUTAGES, "peak"},
    "retrying": {*OUTAGES, "peak"},
    "in_doubt": {"service down", "kill", "failover", "backend down"},
    "overdue": {*OUTAGES, "workers down", "failover", "peak", "only the child paused"},
    "skipped": {*OUTAGES, "workers down", "failover", "peak", "pause"},
}


class Judge:
    """Raises Violation when a promise is broken.

    Attributes:
        times: the scheduled times.
        causes: the events whose effects may not be over.
        by_hand: the days for which tenure has told the operator to use the shop's own records.
        commanded_at: when the operator last gave a command, after which work gets ``LATE_S`` again.
    """

    def __init__(self, timeline: Timeline, shop: Shop, program: Program) -> None:
        self._timeline = timeline
        self._shop = shop
        self._program = program
        nights = ((2 * HOUR - START) % DAY + day * DAY for day in range(-31, 600))
        self.times = [time for time in nights if not program.monthly or moment(time).day == 1]
        self.retention_s = MAIL_RETENTION_S if program.mails else RETENTION_S
        self.causes: set[str] = set()
        self.by_hand: set[date] = set()
        self.commanded_at = 0.0
        self._caused_at = 0.0
        self._rounds = 0
        self._past_causes: dict[str, float] = {}

    def next_time(self, after: float) -> float:
        return self.times[bisect_right(self.times, after)]

    def last_time(self, before: float) -> float:
        return self.times[bisect_right(self.times, before) - 1]

    def disturbed(self, cause: str) -> None:
        self.causes.add(cause)
        self._caused_at = self._timeline.now
        self._rounds = 0

    def failed_over(self, restored_to: float) -> None:
        """The restored records can show problems that had already been dealt with."""
        self.disturbed("failover")
        self.causes.update(cause for cause, until in self._past_causes.items() if until >= restored_to)

    def wait_for_next_time(self) -> None:
        """The operator has decided to leave the unpaid invoices to the next scheduled time."""
        for invoice in self._shop.outstanding():
            invoice.payable_since = max(invoice.payable_since, self._timeline.now)

    def _late_s(self) -> float:
        if "kill" in self.causes and self.causes & OUTAGES:
            # Lost workers can delay the parent, and the children's ``late_after`` only begins with their first failure.
            return LATE_S + LATE_AFTER_S
        return LATE_S

    def next_deadline(self) -> float:
        """Return when work can next become overdue. The causes may change before then, so both limits count."""
        now = self._timeline.now
        return min(self.next_time(now - late_s) + late_s for late_s in (LATE_S, self._late_s()))

    def overdue(self) -> list[Invoice]:
        shop = self._shop
        before = self._timeline.now - self._late_s()
        if shop.conditions["pause"] or self.commanded_at > before:
            return []
        due = [each for each in shop.outstanding() if not each.declined and each.payable_since < self.last_time(before)]
        return [each for each in due if not (self._program.mails and each.id[0] in self.by_hand)]

    def check_health(self, kinds: Collection[str]) -> None:
        if "in_doubt" in kinds and self._program.whole_life:
            raise Violation("liveness: a charge needs the decision of an operator")
        for kind in kinds:
            if not self.causes & CAUSES.get(kind, set()):
                raise Violation(f"health: {kind} is reported without a cause")
        if not kinds:
            if overdue := self.overdue():
                raise Violation(f"health: green while due invoices are not charged\n{overdue[:3]}")
            self._rounds = 0
            if self._has_recovered():
                self._forget_causes()

    def _forget_causes(self) -> None:
        self._past_causes.update(dict.fromkeys(self.causes, self._timeline.now))
        self.causes.clear()

    def _has_recovered(self) -> bool:
        calm_since = max(self._caused_at, self.commanded_at)
        return not +self._shop.conditions and self._timeline.now >= calm_since + LATE_S

    def operator_acted(self, kinds: Collection[str]) -> None:
        self._rounds = 0 if +self._shop.conditions else self._rounds + 1
        if self._rounds > ROUNDS_MAX:
            raise Violation(f"liveness: the operator cannot end the problems {sorted(kinds)}")

    def check_end(self, kinds: Collection[str], records: Sequence[tuple[str, int]]) -> None:
        """Check the state after a calm period, given the key and size of each record."""
        now = self._timeline.now
        if unpaid := [each for each in self._shop.outstanding() if each.payable_since < self.last_time(now)]:
            raise Violation(f"liveness: invoices were never charged\n{unpaid[:3]}")
        unmarked = [each for each in self._shop.invoices.values() if each.payment and not each.paid]
        if unmarked and not self._program.mails:
            raise Violation(f"liveness: payments were never recorded\n{unmarked[:3]}")
        if kinds:
            raise Violation(f"health: the year ends with {sorted(kinds)}")
        allowed = FIXED_RECORDS + self._children_kept()
        if len(records) > allowed or sum(size for _, size in records) > allowed * RECORD_BYTES:
            raise Violation(f"storage: {len(records)} records are left, and {allowed} would be enough\n{records}")

    def _children_kept(self) -> int:
        since = self._timeline.now - self.retention_s - 2 * DAY
        return sum(at >= since for at in self._shop.listed_at.values())
