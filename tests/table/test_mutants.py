"""The tests of the table find every model that breaks one rule."""

from __future__ import annotations

import random

import pytest

from tenure.cluster._table import LeaseTable
from tests.table import mutants, mutants_candidates, mutants_records
from tests.table.encoding import Unreadable
from tests.table.model import Model
from tests.table.random_scripts import Author, Machine, Stage, perform

# Some mutants need this many scripts.
SCRIPTS = 300
WRITES_MAX = 3


def objection_to(make: type[Model], seed: int, kind: tuple[int, int, int], *, beside_the_table: bool) -> str:
    """The first objection of one script; empty if there is none."""
    records, candidates, sweep_max = kind
    rng = random.Random(seed)
    machines: list[Machine] = [make(sweep_max=sweep_max, writes_max=WRITES_MAX)]
    if beside_the_table:
        machines.insert(0, LeaseTable(sweep_max=sweep_max, writes_max=WRITES_MAX))
    author = Author(rng, names=rng.choice([1, 2, 3]), ops_max=rng.choice([1, 5]), records=records)
    author.candidates = candidates
    try:
        perform(Stage(machines, sweep_max), author, 60)
    except AssertionError as objection:
        return str(objection)
    except Unreadable as error:
        # A mutant's answer with a negative number: the table differs, and the witness cannot judge it.
        return str(error) if beside_the_table else ""
    return ""


def first_objection(make: type[Model], *, beside_the_table: bool, scripts: int = SCRIPTS) -> str:
    """The first objection of any script, with or without records and candidates; empty if there is none."""
    kinds = [(0, 0, 3), (40, 0, 1), (0, 60, 3)]
    first = kinds[1 if make in mutants_records.ALL else 2 if make in mutants_candidates.ALL else 0]
    for kind in sorted(kinds, key=lambda kind: kind != first):
        for seed in range(scripts):
            found = objection_to(make, seed, kind, beside_the_table=beside_the_table)
            if found:
                return found
    return ""


@pytest.mark.parametrize("mutant", mutants.ALL)
def test_the_comparison_finds_every_mutant(mutant: type[Model]) -> None:
    assert first_objection(mutant, beside_the_table=True)


@pytest.mark.parametrize("mutant", mutants.BREAKS_AN_INVARIANT)
def test_the_witness_alone_finds_what_breaks_an_invariant(mutant: type[Model]) -> None:
    objection = first_objection(mutant, beside_the_table=False)
    assert mutants.BREAKS_AN_INVARIANT[mutant] in objection


@pytest.mark.parametrize("scripts", [10, pytest.param(60, marks=pytest.mark.long)])
@pytest.mark.parametrize("beside_the_table", [True, False])
def test_the_right_model_is_not_objected_to(beside_the_table: bool, scripts: int) -> None:
    assert first_objection(Model, beside_the_table=beside_the_table, scripts=scripts) == ""
