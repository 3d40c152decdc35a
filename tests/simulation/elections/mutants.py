"""Deliberate bugs in the rules that move work away from a sick replica."""

from __future__ import annotations

from functools import partial

from tenure.electors.leadership import backoff
from tenure.electors.leadership.calls import CallRules, WatchedCall
from tenure.electors.leadership.failures import FailureRecord
from tenure.electors.reports.reporter import ElectionReporter
from tenure.recipes.supervision import service
from tenure.recipes.supervision.failures import CallFailures
from tenure.recipes.supervision.placement import Survey
from tests.simulation.elections.run import play
from tests.simulation.mutant import LIVENESS, SAFETY, Mutant, Patch, patched

STRANDED = LIVENESS + "a healthy replica could do"


def _mutant(patch: Patch, profile: str, expected: str, seed: int = 0) -> Mutant:
    return Mutant(patch, partial(play, profile), expected, seed)


MUTANTS = {
    "the workers of a failing replica pass the lease around": _mutant(
        patched(FailureRecord, "aside_s", lambda *args: 0.0), "ranked", STRANDED, seed=198
    ),
    "a process asks only for its share": _mutant(
        patched(Survey, "to_adopt", lambda *args: set()), "supervisor", STRANDED, seed=148
    ),
    "a failing process keeps its keys": _mutant(
        patched(CallFailures, "failed", lambda *args, **options: None), "supervisor", STRANDED, seed=116
    ),
    "a replica that keeps crashing gets its share": _mutant(
        patched(service, "backoff_after", lambda *args: backoff.Backoff()), "supervisor", STRANDED, seed=6
    ),
    "a planned move cancels the call": _mutant(
        patched(WatchedCall, "let_finish", lambda call, cancel, **options: cancel()),
        "supervisor",
        SAFETY + "two holders",
    ),
    "hung work keeps its lease": _mutant(
        patched(CallRules, "is_timeout", lambda *args: False), "group", STRANDED, seed=6
    ),
    "hung work is not reported": _mutant(
        patched(ElectionReporter, "hangs", lambda *args: None), "ranked", LIVENESS + "health is green", seed=4
    ),
    "hung calls keep their turns": _mutant(
        patched(service.Supervision, "_free_turns_of", lambda *args: None), "tenants", LIVENESS + "hung keys"
    ),
    "the next holder of a hung key does not report it": _mutant(
        patched(service.Supervision, "_note_failing_keys", lambda *args: None),
        "tenants",
        LIVENESS + "health is green",
        seed=2,
    ),
}
