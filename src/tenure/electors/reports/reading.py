"""Reads the reports of all processes, and combines them into one ``Election`` for each name."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from tenure.core.requests import Requests
from tenure.core.values import LeaderInfo, LeaseInfo
from tenure.electors.reports import records as reports
from tenure.electors.reports.records import ElectionEntry, ElectionReport, Header

# A process whose report is this old has missed a heartbeat. It is no standby, although it does not count as dead yet.
OVERDUE_S: Final = 1.5 * reports.HEARTBEAT_S
# A leader that releases its lease reports the end of its term within this time.
REPORT_DELAY_S: Final = 2.0


class Election(NamedTuple):
    """An election's combined entry, and the entries of its running participants with their reports' headers."""

    entry: ElectionEntry
    running: list[tuple[ElectionEntry, Header]]

    def participants(self) -> Counter[str]:
        return Counter(each.node_id for each, _ in self.running for _ in range(each.active))

    def standbys(self, holders: Sequence[LeaseInfo | LeaderInfo], now: float) -> Counter[str]:
        """Count the participants that could take over. One that has not noticed the end of its lease cannot."""
        tokens = {each.token for each in holders}
        present = Counter[str]()
        for entry, header in self.running:
            open_terms = {term.token for term in entry.terms if not term.end}
            silent_s = now - header.at
            if silent_s <= REPORT_DELAY_S:
                present[entry.node_id] += entry.active
            elif silent_s > OVERDUE_S:
                present[entry.node_id] += len(open_terms & tokens)
            else:
                present[entry.node_id] += entry.active - len(open_terms - tokens)
        return present - Counter(each.node_id for each in holders)


async def read_reports(requests: Requests, only: str = "") -> tuple[dict[str, Election], float]:
    found = await reports.list_reports(requests)
    # Read the archive last, because a report is added to it before being deleted.
    archive = await requests.read_record(reports.ARCHIVE)
    now = await reports.backend_time(requests)
    by_name: dict[str, list[tuple[ElectionEntry, Header]]] = defaultdict(list)
    for report in filter(None, [*found, ElectionReport.of(reports.ARCHIVE, archive) if archive else None]):
        for entry in report.entries(now, only):
            by_name[entry.name].append((entry, report.header))
    elections = {}
    for name, parts in by_name.items():
        entry = reports.merged(each for each, _ in parts)
        if entry.active or entry.at > entry.forgotten:
            elections[name] = Election(entry, [each for each in parts if each[0].active])
    return elections, now
