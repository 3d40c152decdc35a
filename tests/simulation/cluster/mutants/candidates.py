"""Mutants that break the rules for candidates (F4, F5)."""

from __future__ import annotations

from tests.ext.table.mutants_candidates import RegisteringAgainWipesCounters, RevisionUnchecked, TurnOrderIgnored
from tests.simulation.cluster.model_table import in_place
from tests.simulation.mutant import Patch

PATCHES: dict[str, Patch] = {
    "claim against another view granted": lambda: in_place(RevisionUnchecked),
    "claim before its turn granted": lambda: in_place(TurnOrderIgnored),
    "counters wiped by registering again": lambda: in_place(RegisteringAgainWipesCounters),
}
