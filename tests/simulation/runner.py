"""Runs seeds of any simulation, for the tests and for the command line."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from importlib import import_module

from tests.simulation.violation import Violation
from tests.support.seeds import first_seed

SIMULATIONS = ("raft", "cluster", "group", "stores", "jobs")
REPRODUCE = "to reproduce: "


def rotating_seeds(count: int) -> range:
    """Return seeds that change with the commit. Assert nothing about them that an unlucky seed could break."""
    return range(first_seed(), first_seed() + count)


def run_seeds(name: str, profile: str, seeds: Iterable[int]) -> Counter[str]:
    """Run the seeds and return the sum of their counters. A failure includes the command that reproduces it."""
    play = import_module(f"tests.simulation.{name}.run").play
    counts: Counter[str] = Counter()
    for seed in seeds:
        try:
            counts += play(profile, seed)
        except Exception as error:
            command = f"python -m tests.simulation {name} --profile {profile} --seed {seed} --log"
            raise Violation(f"{error}\n{REPRODUCE}{command}") from error
    return counts
