"""What the health check reports."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal

Area = Literal["backend", "election", "job"]

# A job, leader or supervisor may be without a process for this long, for example during a deployment.
NO_WORKER_S: Final = 120.0

# .ci/prepare_release.py replaces this path with a URL.
_RUNBOOK: Final = "docs/runbook"
# The pages in docs/runbook/, by area and kind. monitoring/problem_alerts.yml links to the same pages.
_RUNBOOK_PAGES: Final = {
    "backend": {
        "node_stalling": "lease-lost",
        "second_group": "ran-twice",
        "unreachable": "unreachable",
        "voter_missing": "machine-down",
        "too_few_voters": "machine-down",
        "zone_has_majority": "machine-down",
        "static_group": "machine-down",
        "no_quorum": "no-quorum",
        "storage_nearly_full": "disk-full",
        "recovering": "failover",
        "incident": "failover",
        "certificate_expiring": "secrets",
        "certificate_unusable": "secrets",
    },
    "election": {
        "dead": "work-stopped",
        "failing": "work-stopped",
        "hung": "work-stopped",
        "leaderless": "work-stopped",
        "unserved": "work-stopped",
        "overdue": "work-stopped",
        "flapping": "lease-lost",
    },
    "job": {
        "duplicate": "ran-twice",
        "failed": "job-stuck",
        "in_doubt": "job-stuck",
        "retrying": "job-stuck",
        "too_long": "job-stuck",
        "no_worker": "job-stuck",
        "overdue": "job-stuck",
        "unreadable": "job-stuck",
        "skipped": "schedule-missed",
    },
}


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that needs an operator's attention, as returned by ``coordinator.problems()``.

    Attributes:
        id: ``AREA/SUBJECT:KIND``, or ``SUBJECT:KIND`` for a job. It stays the same for as long as the problem lasts.
        area: ``"backend"``, ``"election"`` or ``"job"``.
        subject: the name of the job or election, the address of a Raft node, or the kind of backend.
        kind: what is wrong, such as ``"no_quorum"`` or ``"failed"``. docs/runbook.md explains all kinds.
        since: when the problem began, or the time of the check if that is unknown.
        message: a short description of what is wrong and what to do.
    """

    id: str
    area: Area
    subject: str
    kind: str
    since: datetime
    message: str


def problem(area: Area, subject: str, kind: str, since: datetime, message: str) -> Problem:
    """Return a problem with its id. A subject has at most one problem of each kind."""
    prefix = "" if area == "job" else f"{area}/"
    return Problem(f"{prefix}{subject}:{kind}", area, subject, kind, since, message)


def runbook_link(area: str, kind: str) -> str:
    """Return the page that explains a problem: a URL in an installed release, and otherwise a path in the checkout."""
    page = _RUNBOOK_PAGES[area].get(kind)
    return f"{_RUNBOOK}.md" if page is None else f"{_RUNBOOK}/{page}.md"
