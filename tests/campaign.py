"""Run the campaign tier: new seeds of the simulations, the fuzzer and the property tests, and the exhaustive tests.

The campaign fails unless every one of its tests has run and passed, so a skipped test is a failure too.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shlex
import sys
from collections.abc import Sequence

import pytest

from tests.simulation.runner import REPRODUCE, SIMULATIONS

OTHER = "other"
PATHS = {
    **{name: f"tests/simulation/{name}" for name in SIMULATIONS},
    "sanitizers": "tests/ext/test_sanitizers.py",
    "arm": "tests/ext/test_arm.py",
    "platforms": "tests/system/platforms",
}
PARTS = (*PATHS, OTHER)


class Outcomes:
    """A pytest plugin that keeps track of the tests that have not passed."""

    def __init__(self) -> None:
        self.collected: set[str] = set()
        self.passed: set[str] = set()
        self.failed: set[str] = set()

    @property
    def not_reached(self) -> set[str]:
        return self.collected - self.passed - self.failed

    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self.collected.update(ids)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        # A module that skips itself has no tests to collect.
        if report.skipped:
            self.collected.add(report.nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.failed.add(report.nodeid)
        elif report.passed and report.when == "call":
            self.passed.add(report.nodeid)


def selection(parts: Sequence[str]) -> list[str]:
    """Return the arguments with which pytest collects these parts."""
    if OTHER in parts:
        return ["tests", *(f"--ignore={path}" for name, path in PATHS.items() if name not in parts)]
    return [PATHS[name] for name in parts]


def run(arguments: Sequence[str], seed: int, factor: int) -> int:
    """Run the campaign tier's tests among ``arguments``, print a summary, and return the exit status."""
    variables = {"TEST_SEED": str(seed), "TEST_SEED_FACTOR": str(factor)}
    os.environ.update(variables)
    outcomes = Outcomes()
    # Some tests mostly wait, so there are two more processes than there are cores.
    options = ["--tier=campaign", f"--numprocesses={(os.cpu_count() or 1) + 2}", "--dist=worksteal", "--durations=20"]
    # An editable installation makes pytest take the package ``tests``, which is already imported, for a plugin.
    options += ["-W", "ignore::pytest.PytestAssertRewriteWarning"]
    status = pytest.main([*options, *arguments], plugins=[outcomes])

    command = " ".join([*(f"{name}={value}" for name, value in variables.items()), "python -m pytest --tier campaign"])
    lines = [f"{REPRODUCE}{command} {shlex.quote(test)}" for test in sorted(outcomes.failed)]
    lines += [f"not reached: {test}" for test in sorted(outcomes.not_reached)]
    lines.append(
        f"campaign with seed {seed}: {len(outcomes.passed - outcomes.failed)} passed, {len(outcomes.failed)} failed, "
        f"{len(outcomes.not_reached)} not reached"
    )
    sys.stdout.write("".join(f"{line}\n" for line in lines))
    return int(status != pytest.ExitCode.OK or bool(outcomes.not_reached))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaign", description=__doc__)
    parser.add_argument("--seed", type=int, help="the first seed (default: a random one, which is printed)")
    parser.add_argument("--factor", type=int, default=1, metavar="N", help="explore N times as many seeds")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="run only these parts")
    parser.add_argument("--skip", nargs="+", choices=PARTS, default=(), help="leave these parts out")
    parser.add_argument("--list", action="store_true", help="print the parts as a JSON array, and exit")
    args = parser.parse_args()
    parts = [part for part in args.only if part not in args.skip]
    if not parts:
        parser.error("--skip leaves no part to run")
    if args.list:
        sys.stdout.write(f"{json.dumps(parts)}\n")
        return 0
    if args.factor < 1:
        parser.error(f"--factor must be at least 1, got {args.factor}")
    return run(selection(parts), random.randrange(10**9) if args.seed is None else args.seed, args.factor)


if __name__ == "__main__":
    sys.exit(main())
