"""Deliberate bugs in the rules of loops, at least one for each promise."""

from __future__ import annotations

from functools import partial
from typing import Any

from tenure.jobs import sweep
from tenure.jobs.admin import health
from tenure.jobs.attempt import steps
from tenure.jobs.model import incidents
from tests.simulation.billing.run import play
from tests.simulation.billing.shop import DAY
from tests.simulation.mutant import Mutant, Patch, patched, replaced

UNPAID = "Violation: health: green while due invoices are not charged"


def _suspects_every_item(original: Any) -> Any:
    def exposed_since(run: Any, period: Any) -> Any:
        is_recent = run.item is not None and run.created < period.ended + 28 * DAY
        return period.since if is_recent else original(run, period)

    return exposed_since


def _stops_with_the_loops(original: Any) -> Any:
    return lambda job, history, now: original(job, history, min(now, history.met_since + 2 * DAY))


def _mutant(patch: Patch, profile: str, expected: str, seed: int = 0, days: int = 60) -> Mutant:
    return Mutant(patch, partial(play, profile, days=days), expected, seed)


MUTANTS = {
    "an incident affects nothing": _mutant(
        patched(incidents, "exposure", lambda *args: []),
        "fastapi-mail-store",
        "Violation: safety: .* charged twice",
        seed=1,
    ),
    "an incident affects next month's items": _mutant(
        replaced(incidents, "_exposed_since", _suspects_every_item),
        "django-store",
        "Violation: health: in_doubt is reported without a cause",
        seed=8,
        days=120,
    ),
    "items do not age while a loop waits for space": _mutant(
        replaced(sweep, "_items_before", _stops_with_the_loops),
        "readme-raft",
        "Violation: liveness: .*storage_nearly",
        seed=1,
    ),
    "items never expire": _mutant(
        patched(sweep, "_items_before", lambda *args: 0.0), "django-store", "Violation: storage:", days=120
    ),
    "a declined card keeps its key": _mutant(
        patched(steps, "_change_key", lambda *args: None), "fastapi-store", UNPAID, seed=5
    ),
    "a skipped time is no problem": _mutant(
        patched(health, "_skipped", lambda *args: ()), "fastapi-store", UNPAID, seed=15
    ),
}
