"""Feed mutated input to the parsers until one misbehaves: ``python -m tests.cluster.fuzz [--seconds N] [TARGET …]``."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable

from tests.cluster.fuzz.fuzzer import Found, fuzz
from tests.cluster.fuzz.targets import TARGETS


def _lasting(seconds: float) -> Callable[[int], bool]:
    until = time.monotonic() + seconds
    return lambda runs: time.monotonic() >= until


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.cluster.fuzz", description="Fuzz the parsers for data from the network and from disk."
    )
    parser.add_argument("--seconds", type=float, default=60.0, help="time for all targets together (default: 60)")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"any of {', '.join(TARGETS)} (default: all)")
    found = parser.parse_args()
    status = 0
    names = found.targets or TARGETS
    for name in names:
        if name not in TARGETS:
            parser.error(f"unknown target {name!r}; choose from {', '.join(TARGETS)}")
        try:
            report = fuzz(TARGETS[name], found.seed, _lasting(found.seconds / len(names)))
        except Found as error:
            sys.stdout.write(f"{error}\n  {error.__cause__!r}\n")
            status = 1
            continue
        sys.stdout.write(
            f"{name}: {report.runs} inputs, {report.kept} kept, {report.features} features, nothing found\n"
        )
        sys.stdout.flush()
    return status


if __name__ == "__main__":
    sys.exit(main())
