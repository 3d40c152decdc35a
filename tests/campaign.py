"""Explore new seeds of the simulations, the fuzzer and the soak test, and run the tests of the campaign tier."""

from __future__ import annotations

import argparse
import os
import random
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.simulation.runner import REPRODUCE
from tests.support.seeds import first_seed

SHARES = {"raft": 2, "cluster": 3, "group": 2, "stores": 2, "jobs": 3, "fuzz": 1, "soak": 10, "tests": 7}
"""The default minutes of each part. The soak test needs ten to inject every fault."""
SEEDS_PER_PROCESS = 10**7
PROGRESS_S = 30.0


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def commands(part: str, seed: int, minutes: float) -> list[str]:
    """Return the modules to run in parallel, with their arguments."""
    if part == "soak":
        return [f"tests.cluster.faults.soak --minutes {minutes:g} --seed {seed}"]
    command = f"tests.simulation {part} --minutes {minutes:g}"
    if part == "fuzz":
        command = f"tests.cluster.fuzz --seconds {60 * minutes:g}"
    return [f"{command} --seed {seed + core * SEEDS_PER_PROCESS}" for core in range(os.cpu_count() or 1)]


def run(command: str) -> list[str]:
    """Run a module, and return the commands that reproduce its failures."""
    lines: list[str] = []
    reported_at = time.monotonic()
    arguments = [sys.executable, "-m", *command.split()]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for line in child.stdout:
            lines.append(line.rstrip())
            if line.startswith(REPRODUCE) or time.monotonic() - reported_at >= PROGRESS_S:
                reported_at = time.monotonic()
                say(lines[-1])
    if child.returncode == 0:
        say(lines[-1])
        return []
    say("\n".join(lines))
    return [line.removeprefix(REPRODUCE) for line in lines if line.startswith(REPRODUCE)] or [f"python -m {command}"]


class TimedTests:
    """A pytest plugin that shuffles the tests, and starts none after the time is up."""

    def __init__(self, seed: int, minutes: float) -> None:
        self._seed = seed
        self._minutes = minutes
        self._failed: set[str] = set()
        self.not_reached = 0

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        random.Random(self._seed).shuffle(session.items)
        self._until = time.monotonic() + 60 * self._minutes

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        if time.monotonic() >= self._until:
            self.not_reached += 1
            pytest.skip("not reached in time")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)

    def run(self) -> list[str]:
        """Run the campaign tier, and return the commands that reproduce its failures."""
        os.environ["TEST_SEED"] = str(self._seed)
        first_seed.cache_clear()
        # An editable installation makes pytest take the package ``tests``, which is already imported, for a plugin.
        arguments = ["--tier", "campaign", "-q", "-W", "ignore::pytest.PytestAssertRewriteWarning"]
        if pytest.main(arguments, plugins=[self]) == pytest.ExitCode.OK:
            return []
        command = f"TEST_SEED={self._seed} python -m pytest --tier campaign"
        return [f"{command} {shlex.quote(test)}" for test in sorted(self._failed)] or [command]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaign", description=__doc__)
    parser.add_argument("--minutes", type=float, default=sum(SHARES.values()), help="default: %(default)s")
    # The full tier starts at first_seed(), which is always far below this offset.
    parser.add_argument("--seed", type=int, default=10**9 + first_seed(), help="default: derived from the commit")
    parser.add_argument("--only", nargs="+", choices=SHARES, default=list(SHARES), help="the parts that share the time")
    args = parser.parse_args()
    summary = [f"== summary of seed {args.seed}"]
    status = 0
    for part in args.only:
        minutes = args.minutes * SHARES[part] / sum(SHARES[each] for each in args.only)
        say(f"== {part}: {minutes:.1f} minutes, seed {args.seed}")
        note = ""
        if part == "tests":
            tests = TimedTests(args.seed, minutes)
            failures = tests.run()
            note = f", {tests.not_reached} not reached"
        else:
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                failures = [each for found in pool.map(run, commands(part, args.seed, minutes)) for each in found]
        summary += [f"{part}: {len(failures)} failed{note}", *(f"  {REPRODUCE}{each}" for each in failures)]
        status |= bool(failures)
    say("\n".join(summary))
    return status


if __name__ == "__main__":
    sys.exit(main())
