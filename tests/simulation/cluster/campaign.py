"""Run many seeds in parallel. Each outcome is appended to a file, so that an interrupted campaign can resume."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
import time
import traceback
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from tests.simulation.cluster import worker_pool
from tests.simulation.cluster.fault_coverage import not_covered, table
from tests.simulation.cluster.run import run

PROGRESS_S = 30.0
SEED_LIMIT_S = 600.0
"""A seed normally takes a few seconds at most, so one that takes longer than this is considered hung."""


@dataclass
class Outcome:
    """The result of one seed: its counters, or the reason it failed."""

    seed: int
    seconds: float = 0.0
    counts: dict[str, int] = field(default_factory=dict)
    fingerprint: str = ""
    failure: str = ""
    commit: str = ""


def play(seed: int, seconds: float, nodes: int, history: str, work: str) -> Outcome:
    """Run one seed. If it fails, the traceback is returned in ``Outcome.failure``."""
    try:
        result = run(seed, seconds, nodes, history=Path(history.format(seed=seed)) if history else None, work=work)
    except Exception:
        return Outcome(seed, failure=traceback.format_exc())
    return Outcome(seed, result.seconds, dict(result.counts), result.fingerprint)


def played(job: dict[str, Any]) -> dict[str, Any]:
    """Run one seed in a child process and return its outcome as a dict."""
    logging.disable(logging.CRITICAL)
    return vars(play(**job))


def command(seed: int, seconds: float = 20.0, nodes: int = 0, work: str = "all") -> str:
    """Return the shell command that reproduces this seed."""
    return f"python -m tests.simulation.cluster --seed {seed} --seconds {seconds:g} --nodes {nodes} --work {work} --log"


class Campaign:
    """The accumulated results of all seeds run so far.

    Attributes:
        played: the seeds that have been run.
        failed: the seeds that failed.
        fingerprint: a hash of the Raft log of the most recent seed.
    """

    def __init__(self, results: Path | None = None) -> None:
        self.played: set[int] = set()
        self.failed: list[int] = []
        self.simulated = 0.0
        self.fingerprint = ""
        self.counts: Counter[str] = Counter()
        self.commits: Counter[str] = Counter()
        self._results = results
        self._commit = _commit()
        if results is not None and results.exists():
            for line in results.read_text().splitlines():
                self._take(Outcome(**json.loads(line)))

    def _take(self, outcome: Outcome) -> None:
        self.played.add(outcome.seed)
        self.simulated += outcome.seconds
        self.counts += Counter(outcome.counts)
        self.commits[outcome.commit] += 1
        self.fingerprint = outcome.fingerprint
        if outcome.failure:
            self.failed.append(outcome.seed)

    def add(self, outcome: Outcome) -> None:
        """Record an outcome and append it to the results file."""
        outcome.commit = self._commit
        self._take(outcome)
        if self._results is not None:
            with self._results.open("a") as file:
                file.write(json.dumps(vars(outcome)) + "\n")

    def seeds(self, first: int, number: int | None) -> Iterator[int]:
        """Yield the seeds from ``first`` on that have not been run. If ``number`` is None, there is no end."""
        return (
            seed
            for seed in (count(first) if number is None else range(first, first + number))
            if seed not in self.played
        )

    def progress(self, seeds: int, simulated: float, took_s: float) -> str:
        """Return a progress line with the totals of the campaign and the speed of this invocation."""
        return (
            f"{time.strftime('%H:%M:%S')} {len(self.played)} seeds, {self.simulated:.0f} simulated seconds, "
            f"{len(self.failed)} failed; "
            f"this run {seeds} seeds, {simulated / max(took_s, 1e-9):.1f} simulated seconds per second; "
            f"{len(not_covered(self.counts))} not covered\n"
        )

    def summary(self) -> str:
        missing = not_covered(self.counts)
        commits = ", ".join(f"{number} at {commit or 'an unknown commit'}" for commit, number in self.commits.items())
        return (
            table(self.counts)
            + "".join(f"not covered: {what}\n" for what in missing)
            + f"{len(self.played)} seeds ({commits}), {self.simulated:.0f} simulated seconds, "
            f"{len(self.failed)} failed {self.failed or ''}\n"
        )


def _commit() -> str:
    """Return the current commit, followed by + if files are modified, or an empty string if it is unknown."""
    asked = subprocess.run(
        ["git", "describe", "--always", "--dirty=+"], cwd=worker_pool.ROOT, capture_output=True, text=True, check=False
    )
    return asked.stdout.strip()


def outcomes(
    jobs: Iterator[dict[str, Any]], workers: int, limit_s: float, player: list[str] | None = None
) -> Generator[Outcome, None, None]:
    """Run the seeds and yield their outcomes. If a child process dies or hangs, its seed counts as failed."""
    if workers == 0:
        yield from (play(**job) for job in jobs)
        return
    with closing(
        worker_pool.WorkerPool(
            player or worker_pool.command_of("tests.simulation.cluster.campaign", "played"), workers, limit_s
        ).run(jobs)
    ) as all_done:
        for done in all_done:
            if done.trouble:
                yield Outcome(done.job["seed"], failure=f"the child process failed: {done.trouble}\n")
            else:
                yield Outcome(**done.answer)


def record_outcomes(
    campaign: Campaign, found: Iterator[Outcome], seconds: float, nodes: int, work: str, until: float
) -> None:
    """Record outcomes until there are no more or ``until`` has passed, printing failures and progress."""
    began = reported_at = time.monotonic()
    seeds, simulated = 0, 0.0
    for outcome in found:
        campaign.add(outcome)
        seeds, simulated, now = seeds + 1, simulated + outcome.seconds, time.monotonic()
        if outcome.failure:
            sys.stdout.write(
                f"seed {outcome.seed} FAILED; to reproduce: {command(outcome.seed, seconds, nodes, work)}\n"
                f"{outcome.failure}"
            )
            sys.stdout.flush()
        if now - reported_at >= PROGRESS_S:
            reported_at = now
            sys.stderr.write(campaign.progress(seeds, simulated, now - began))
        if now >= until:
            return
