"""Logs of the workers' runs, and a check that no two runs overlapped.

A run begins after the worker receives the grant and ends before it sends the release, so two overlapping runs prove
that two workers held the lease at the same time. All times come from a clock that the processes on this machine share.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from tenure.runtime.env import boot_clock


@dataclass(frozen=True, slots=True)
class Run:
    """One run. ``end`` is None while it lasts, or if its worker died in it. Times are boot-clock seconds."""

    worker: int
    token: int
    start: float
    end: float | None = None


@dataclass(frozen=True, slots=True)
class RunCheck:
    """The pairs of runs that overlapped, and the pairs of successive runs whose token did not increase."""

    overlaps: tuple[tuple[Run, Run], ...]
    token_decreases: tuple[tuple[Run, Run], ...]

    @property
    def good(self) -> bool:
        return not self.overlaps and not self.token_decreases


class RunLog:
    """A worker's log. Each line is a single write, so that a kill leaves whole lines."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)

    def begin(self, token: int) -> None:
        self._write("begin", token)

    def end(self, token: int) -> None:
        self._write("end", token)

    def _write(self, what: str, token: int) -> None:
        os.write(self._fd, f"{what} {token} {boot_clock()!r}\n".encode())

    def close(self) -> None:
        os.close(self._fd)


def read_runs(path: Path, worker: int) -> list[Run]:
    """Return the runs in a worker's log, in order."""
    runs: list[Run] = []
    text = path.read_text() if path.exists() else ""
    for line in text.splitlines():
        what, token, at = line.split()
        if what == "begin":
            runs.append(Run(worker, int(token), float(at)))
        else:
            runs[-1] = replace(runs[-1], end=float(at))
    return runs


def check_runs(runs: Iterable[Run]) -> RunCheck:
    """Find runs that overlap and tokens that did not increase.

    A run without an end is treated as lasting forever. For a killed worker, set the end to a time at which it was
    certainly dead.
    """
    overlaps = []
    token_decreases = []
    latest: Run | None = None
    before: Run | None = None
    for run in sorted(runs, key=lambda each: each.start):
        if latest is not None and (latest.end is None or run.start < latest.end):
            overlaps.append((latest, run))
        if before is not None and run.token <= before.token:
            token_decreases.append((before, run))
        if latest is None or (latest.end is not None and (run.end is None or run.end > latest.end)):
            latest = run
        before = run
    return RunCheck(tuple(overlaps), tuple(token_decreases))
