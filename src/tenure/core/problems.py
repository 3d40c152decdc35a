"""What the health check reports."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal

Area = Literal["backend", "election", "job"]

# A job, leader or supervisor may be without a process for this long, for example during a deployment.
NO_WORKER_S: Final = 120.0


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
    """Return where the documentation explains a problem.

    The runbook has an anchor for each kind, so that it alone decides which of its entries that is. The dashboard and
    the alert rules build the same link.
    """
    return f"docs/runbook.md#{area}-{kind}"
