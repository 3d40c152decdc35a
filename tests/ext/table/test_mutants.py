"""Mutation tests: the random scripts detect every mutant of the reference model."""

from __future__ import annotations

import random

import pytest

from tenure.cluster._table import LeaseTable
from tests.ext.table import mutants, mutants_records
from tests.ext.table.encoding import Unreadable
from tests.ext.table.model import Model
from tests.ext.table.random_scripts import BatchGenerator, Machine, TableComparison, run_script

# Some mutants are only detected after this many scripts.
SCRIPTS = 300
WRITES_MAX = 3


def violation_in_script(make: type[Model], seed: int, kind: tuple[int, int], *, compare_with_table: bool) -> str:
    """Run one script, and return the message of its first violation, or an empty string."""
    records, sweep_max = kind
    rng = random.Random(seed)
    machines: list[Machine] = [make(sweep_max=sweep_max, writes_max=WRITES_MAX)]
    if compare_with_table:
        machines.insert(0, LeaseTable(sweep_max=sweep_max, writes_max=WRITES_MAX))
    generator = BatchGenerator(rng, names=rng.choice([1, 2, 3]), ops_max=rng.choice([1, 5]), records=records)
    try:
        run_script(TableComparison(machines, sweep_max), generator, 60)
    except AssertionError as violation:
        return str(violation)
    except Unreadable as error:
        # The mutant's reply contains a negative number. That differs from the table, but the invariant checker cannot
        # decode it.
        return str(error) if compare_with_table else ""
    return ""


def first_violation(make: type[Model], *, compare_with_table: bool, scripts: int = SCRIPTS) -> str:
    """Run scripts with and without records, and return the first violation, or an empty string."""
    kinds = [(0, 3), (40, 1)]
    first = kinds[1 if make in mutants_records.ALL else 0]
    for kind in sorted(kinds, key=lambda kind: kind != first):
        for seed in range(scripts):
            found = violation_in_script(make, seed, kind, compare_with_table=compare_with_table)
            if found:
                return found
    return ""


@pytest.mark.parametrize("mutant", mutants.ALL)
def test_comparison_with_table_detects_every_mutant(mutant: type[Model]) -> None:
    assert first_violation(mutant, compare_with_table=True)


@pytest.mark.parametrize("mutant", mutants.BREAKS_AN_INVARIANT)
def test_invariant_checker_alone_detects_mutant(mutant: type[Model]) -> None:
    violation = first_violation(mutant, compare_with_table=False)
    assert mutants.BREAKS_AN_INVARIANT[mutant] in violation


@pytest.mark.parametrize("scripts", [10, pytest.param(60, marks=pytest.mark.campaign)])
@pytest.mark.parametrize("compare_with_table", [True, False])
def test_correct_model_has_no_violations(compare_with_table: bool, scripts: int) -> None:
    assert first_violation(Model, compare_with_table=compare_with_table, scripts=scripts) == ""
