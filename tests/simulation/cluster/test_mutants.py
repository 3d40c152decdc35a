"""Test the simulation itself: it must report a violation when a design rule is broken.

To run all mutants, use `python -m tests.simulation.cluster.mutant_search`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from importlib import import_module

import pytest

from tenure.cluster.raft.raft_log import RaftLog
from tests.ext.table.model import Model
from tests.simulation.cluster.known_mutants import ELSEWHERE, FOUND_AT
from tests.simulation.cluster.model_table import in_place
from tests.simulation.cluster.mutant_search import ALL, BrokenMutant, first_seed
from tests.simulation.cluster.mutants import replaced
from tests.simulation.cluster.run import run

QUICK = ("clock base renewed at every batch", "deadline counted from the receipt", "fsync skipped", "apply twice")


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def test_every_mutant_is_accounted_for() -> None:
    assert set(ALL) == set(FOUND_AT) | set(ELSEWHERE)


@pytest.mark.parametrize("name", sorted(ELSEWHERE))
def test_referenced_test_exists(name: str) -> None:
    path, _, test = ELSEWHERE[name][1].partition("::")
    function, _, case = test.removesuffix("]").partition("[")
    shows = getattr(import_module(path.removesuffix(".py").replace("/", ".")), function)
    assert callable(shows)
    if case:
        assert case in [each for mark in shows.pytestmark for each in mark.kwargs.get("ids", ())]
        assert case.startswith(name + "-"), "the test case must enable exactly this hazard"


def test_crashing_mutant_does_not_count_as_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    # This mutant breaks no rule. It only calls a method that does not exist.
    crash = replaced(RaftLog, "_apply_command", lambda original: lambda self, *args: self.no_longer_there(*args))
    monkeypatch.setitem(ALL, "apply twice", crash)
    with pytest.raises(BrokenMutant, match=r"'apply twice' fails at seed 0 with an error not listed .*no_longer_there"):
        first_seed("apply twice", 3)


def test_unmodified_model_passes() -> None:
    for seed in range(3):
        with in_place(Model):
            run(seed)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", QUICK)
def test_a_mutant_is_found(name: str) -> None:
    assert first_seed(name, 20, FOUND_AT[name][0]) is not None


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", sorted(FOUND_AT))
def test_every_mutant_is_found(name: str) -> None:
    assert first_seed(name, first=FOUND_AT[name][0]) is not None
