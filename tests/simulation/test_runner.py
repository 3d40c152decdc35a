"""The runner reports failures in a way that reproduces them."""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import nullcontext
from importlib import import_module
from unittest.mock import Mock, call

import pytest

from tests.simulation import __main__ as command_line
from tests.simulation.mutant import Mutant
from tests.simulation.runner import REPRODUCE, SIMULATIONS, run_seeds
from tests.simulation.violation import Violation


def test_failure_includes_the_command_that_reproduces_it(monkeypatch: pytest.MonkeyPatch) -> None:
    play = Mock(side_effect=[Counter(), KeyError(), KeyError()])
    monkeypatch.setattr("tests.simulation.raft.run.play", play)
    monkeypatch.setattr(command_line, "faulthandler", Mock())
    monkeypatch.setattr(command_line, "gc", Mock())
    with pytest.raises(Violation) as failure:
        run_seeds("raft", "storm", [4, 5, 6])
    monkeypatch.setattr(sys, "argv", str(failure.value).partition(f"{REPRODUCE}python -m ")[2].split())
    assert command_line.main() == 1
    assert play.mock_calls == [call("storm", 4), call("storm", 5), call("storm", 5)]


def test_crashing_mutant_does_not_count_as_detected() -> None:
    with pytest.raises(AssertionError, match="last error: ZeroDivisionError"):
        Mutant(nullcontext, lambda seed: seed / 0, "Violation").detect()


@pytest.mark.parametrize("simulation", SIMULATIONS)
def test_mutants_patch_code_that_still_exists(simulation: str) -> None:
    """Only the campaign runs the mutants, but a renamed function should be noticed at once."""
    for mutant in import_module(f"tests.simulation.{simulation}.mutants").MUTANTS.values():
        with mutant.patch():
            pass
