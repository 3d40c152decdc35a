"""Find the first seed that detects each mutant: ``python -m tests.simulation.cluster.mutant_search [NAME …]``."""

from __future__ import annotations

import argparse
import logging
import re
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any

from tests.simulation.cluster import (
    mutants,
    mutants_candidates,
    mutants_deaths,
    mutants_electors,
    mutants_impatient,
    mutants_raft,
    mutants_records,
    worker_pool,
)
from tests.simulation.cluster.campaign import SEED_LIMIT_S
from tests.simulation.cluster.known_mutants import FOUND_AT
from tests.simulation.cluster.run import run

SEEDS_MAX = 500
ALL: dict[str, mutants.Mutant] = {
    **mutants.MUTANTS,
    **mutants_raft.MUTANTS,
    **mutants_records.MUTANTS,
    **mutants_candidates.MUTANTS,
    **mutants_electors.MUTANTS,
    **mutants_impatient.MUTANTS,
    **mutants_deaths.MUTANTS,
}
WORK_OF = {
    **mutants_records.WORK_OF,
    **dict.fromkeys(mutants_electors.MUTANTS, "electors"),
    **dict.fromkeys(mutants_impatient.MUTANTS, "impatient"),
    **dict.fromkeys(mutants_deaths.MUTANTS, "deaths"),
    "requests of another epoch accepted": "impatient",
    "replaced connection heard": "impatient",
}


class BrokenMutant(AssertionError):
    """A mutant caused a different error than expected, so it may simply have crashed."""


def shown(name: str, seed: int) -> str | None:
    """Run a seed with this mutant, and return the exception as one ``"Type: message"`` line, or None."""
    try:
        with ALL[name]():
            run(seed, work=WORK_OF.get(name, "all"))
    except Exception as raised:
        return " ".join(f"{type(raised).__name__}: {raised}".split())
    return None


def is_expected(name: str, text: str) -> bool:
    """Return whether this is the error expected for the mutant. For an unlisted mutant, any violation counts."""
    return re.match(FOUND_AT[name][1] if name in FOUND_AT else "Violation: ", text) is not None


def first_seed(name: str, seeds: int = SEEDS_MAX, first: int = 0) -> tuple[int, str] | None:
    """Return the first seed that detects the mutant and its error, or None if no seed does.

    Raises:
        BrokenMutant: a seed failed with an unexpected error.
    """
    for seed in range(first, first + seeds):
        text = shown(name, seed)
        if text is not None:
            if not is_expected(name, text):
                raise BrokenMutant(
                    f"{name!r} fails at seed {seed} with an error not listed in tests/simulation/cluster/known_mutants.py: {text}"
                )
            return seed, text
    return None


def work(job: dict[str, Any]) -> str | None:
    """Run one seed with one mutant in a child process."""
    logging.disable(logging.CRITICAL)
    return shown(job["name"], job["seed"])


def search(names: list[str], seeds: int, cores: int) -> Iterator[tuple[str, tuple[int, str] | None]]:
    """Yield each mutant when it is detected, and the undetected ones last. Each seed is tried on all
    mutants in turn.
    """
    left = dict.fromkeys(names)
    jobs = ({"name": name, "seed": seed} for seed in range(seeds) for name in names if name in left)
    pool = worker_pool.WorkerPool(
        worker_pool.command_of("tests.simulation.cluster.mutant_search", "work"), cores, SEED_LIMIT_S
    )
    with closing(pool.run(jobs)) as all_done:
        for done in all_done:
            name = done.job["name"]
            if done.trouble:
                raise RuntimeError(f"seed {done.job['seed']} of {name!r}: {done.trouble}")
            found = done.answer
            if found is not None and name in left:
                del left[name]
                yield name, (done.job["seed"], found)
    for name in left:
        yield name, None


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.cluster.mutant_search", description=__doc__)
    parser.add_argument(
        "names", nargs="*", help="mutant names or parts of them (default: all that the simulation can detect)"
    )
    parser.add_argument("--seeds", type=int, default=SEEDS_MAX)
    parser.add_argument("--cores", type=int, default=2)
    args = parser.parse_args()
    names = [name for name in ALL if any(part in name for part in args.names)] if args.names else list(FOUND_AT)
    wrong = 0
    for name, found in search(names, args.seeds, args.cores):
        good = found is not None and is_expected(name, found[1])
        wrong += not good
        what = "not found" if found is None else f"{'' if good else 'BROKEN, '}seed {found[0]}: {found[1][:220]}"
        sys.stdout.write(f"{name:50} {what}\n")
        sys.stdout.flush()
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
