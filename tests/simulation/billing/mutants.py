"""Deliberate bugs in the rules for parents and children and in the billing recipe, at least one for each promise."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest import mock

from tenure.jobs import sweep
from tenure.jobs.admin import health
from tenure.jobs.model import incidents
from tests.simulation.billing import events
from tests.simulation.billing.programs import KEYS_ONLY, RECIPE
from tests.simulation.billing.run import PROFILES, play
from tests.simulation.billing.shop import DAY
from tests.simulation.mutant import Mutant, Patch, patched, replaced

TWICE = "Violation: safety: .* paid twice"
UNPAID = "Violation: health: green while due invoices are not charged"


def _suspects_every_child(original: Any) -> Any:
    def exposed_since(run: Any, period: Any) -> Any:
        is_recent = run.parent and run.created < period.ended + 28 * DAY
        return period.since if is_recent else original(run, period)

    return exposed_since


def _mutant(patch: Patch, profile: str, expected: str, seed: int = 0, days: int = 60) -> Mutant:
    return Mutant(patch, partial(play, profile, days=days), expected, seed)


def _only_with(patch: Patch, profile: str, expected: str, *only: events.Event, seed: int = 0) -> Mutant:
    """The year has ``only`` these events, so that no other fault ends it first."""

    @contextlib.contextmanager
    def patch_events() -> Iterator[None]:
        with patch(), mock.patch.object(events, "rates_for", return_value=dict.fromkeys(only, 30)):
            yield

    return _mutant(patch_events, profile, expected, seed)


def _other_recipe(source: str, profile: str, expected: str, *only: events.Event, seed: int = 0) -> Mutant:
    program, backend = PROFILES[profile]
    patch = partial(mock.patch.dict, PROFILES, {profile: (program._replace(source=source), backend)})
    return _only_with(patch, profile, expected, *only, seed=seed)


MUTANTS = {
    "a recipe that does not ask charges after a transfer": _other_recipe(
        KEYS_ONLY,
        "recipe-monthly-store",
        f"{TWICE}, first with a transfer",
        events.service_outage,
        events.transfer,
        seed=3,
    ),
    "a recipe that does not ask takes a returned payment for a new one": _other_recipe(
        KEYS_ONLY, "recipe-store", "Violation: safety: .* marked paid without money", events.returned_payment
    ),
    "a recipe that does not ask repeats a lost extra run": _other_recipe(
        KEYS_ONLY, "recipe-monthly-store", TWICE, events.lost_extra_run
    ),
    "a recipe keeps the key of a declined card": _other_recipe(
        RECIPE.replace("-{len(ended)}", ""), "recipe-store", UNPAID, events.declined_card
    ),
    "a child is younger than its parent": _only_with(
        patched(incidents, "age_of_child", lambda *args: None), "mail-store", TWICE, events.failover
    ),
    "an incident affects the children of later nights": _only_with(
        replaced(incidents, "_exposed_since", _suspects_every_child),
        "mail-store",
        "Violation: health: in_doubt is reported without a cause",
        events.failover,
    ),
    "children never expire": _mutant(
        patched(sweep._Parents, "_is_open", mock.AsyncMock(return_value=True)),
        "keys-monthly-store",
        "Violation: storage:",
        days=120,
    ),
    "a skipped time is no problem": _only_with(
        patched(health, "_skipped", lambda *args: ()), "mail-store", UNPAID, events.worker_outage
    ),
}
