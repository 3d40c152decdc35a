"""Mutants that break the rules for candidates (F4, F5). See ``mutants``."""

from __future__ import annotations

from tests.sim.model_table import in_place
from tests.sim.mutants import Mutant
from tests.table.mutants_candidates import RegisteringAgainWipesCounters, RevisionUnchecked, TurnOrderIgnored

MUTANTS: dict[str, Mutant] = {
    "claim against another view granted": lambda: in_place(RevisionUnchecked),
    "claim before its turn granted": lambda: in_place(TurnOrderIgnored),
    "counters wiped by registering again": lambda: in_place(RegisteringAgainWipesCounters),
}
