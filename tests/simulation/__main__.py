"""Run seeds of a simulation, or find the seeds that detect its mutants."""

from __future__ import annotations

import argparse
import faulthandler
import gc
import itertools
import logging
import re
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from importlib import import_module

from tests.simulation.runner import SIMULATIONS, run_seeds
from tests.simulation.violation import Violation

HUNG_S = 300
SEEDS_SHOWN = 12


def _kind(failure: Violation) -> str:
    """Return the first line of a failure without its numbers and addresses."""
    return re.sub(r"\S*\d\S*", "_", str(failure).partition("\n")[0])


def explore(name: str, profiles: Sequence[str], seeds: Iterable[int], *, summary: bool = False) -> int:
    """Run each seed with one of the profiles, and return the exit status."""
    passed = 0
    counts: Counter[str] = Counter()
    failed: defaultdict[str, list[int]] = defaultdict(list)
    for seed in seeds:
        profile = profiles[seed % len(profiles)]
        # Print the seed first, so that it is known if the interpreter crashes or hangs.
        sys.stdout.write(f"{name} --profile {profile} --seed {seed}\n")
        sys.stdout.flush()
        faulthandler.dump_traceback_later(HUNG_S, exit=True)
        try:
            counts += run_seeds(name, profile, [seed])
            passed += 1
        except Violation as failure:
            traceback.print_exc(file=sys.stdout)
            failed[f"{profile}: {_kind(failure)}"].append(seed)
    if summary:
        sys.stdout.writelines(f"{count:9} {what}\n" for what, count in sorted(counts.items()))
    for kind, found in failed.items():
        sys.stdout.write(f"{len(found)} failed in {kind} (seeds {' '.join(map(str, found[:SEEDS_SHOWN]))})\n")
    sys.stdout.write(f"{passed} seeds passed, {sum(map(len, failed.values()))} failed\n")
    return 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("name", choices=SIMULATIONS)
    parser.add_argument("--profile", help="the faults and the workload (default: each profile in turn)")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--log", action="store_true", help="show what happens during each run")
    parser.add_argument("--summary", action="store_true", help="count what happened in the seeds that passed")
    extent = parser.add_mutually_exclusive_group()
    extent.add_argument("--count", type=int, default=1, help="the number of seeds")
    extent.add_argument("--minutes", type=float, help="keep starting seeds for this long")
    extent.add_argument(
        "--mutant", nargs="?", const="", metavar="TEXT", help="detect all mutants, or those with TEXT in their name"
    )
    args = parser.parse_args()
    if args.log:
        logging.basicConfig(level=logging.INFO, format="%(name)s %(message)s", stream=sys.stdout)
    else:
        logging.basicConfig(handlers=[logging.NullHandler()])
    if args.mutant is not None:
        mutants = import_module(f"tests.simulation.{args.name}.mutants").MUTANTS
        if not any(args.mutant in name for name in mutants):
            parser.error(f"no mutant matches {args.mutant!r}; choose from {', '.join(mutants)}")
        for name, mutant in mutants.items():
            if args.mutant in name:
                sys.stdout.write(f"{name}: listed at seed {mutant.seed}, detected at {mutant.detect()}\n")
        return 0
    profiles = list(import_module(f"tests.simulation.{args.name}.run").PROFILES)
    if args.profile not in (None, *profiles):
        parser.error(f"unknown profile {args.profile!r}; choose from {', '.join(profiles)}")
    seeds: Iterable[int] = range(args.seed, args.seed + args.count)
    if args.minutes is not None:
        until = time.monotonic() + 60 * args.minutes
        seeds = itertools.takewhile(lambda _: time.monotonic() < until, itertools.count(args.seed))
    # The collection after each seed then skips the imported modules.
    gc.freeze()
    return explore(args.name, [args.profile] if args.profile else profiles, seeds, summary=args.summary or args.log)


if __name__ == "__main__":
    sys.exit(main())
