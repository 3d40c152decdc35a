"""Runs real processes on one simulated clock, one at a time, and keeps the record of their work."""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date, datetime
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Literal

Behavior = Literal["works", "raises", "returns", "hangs"]
WORK_S = 0.4
CHECK_S = 15
MONITOR = f"repeat(lambda: tell('health', [problem.kind for problem in coordinator.problems()]), {CHECK_S})"


@dataclass(eq=False)
class Process:
    number: int
    connection: Connection = field(repr=False)
    behavior: Behavior = "works"
    state: Literal["running", "frozen", "killed", "exited"] = "running"
    wakes_at: float = field(default=0, repr=False)
    signals: list[int] = field(default_factory=list, repr=False)


@dataclass(eq=False)
class Round:
    """One call of the work.

    Attributes:
        dates: the dates and times among the call's arguments.
        is_abandoned: whether a fault has stopped the call, so that a successor need not wait for its end.
    """

    process: Process
    lease: str
    token: int
    dates: list[date]
    began: float
    ended: float = math.inf
    succeeded: bool = False
    is_abandoned: bool = False


class World:
    """The replicas of one program, and a process that runs the health check. Times are in seconds since the start."""

    def __init__(self, forker: socket.socket, directory: Path) -> None:
        self._forker, self._directory = forker, directory
        self._processes: list[Process] = []
        self._epoch = 0.0
        self.now = 0.0
        self.work_s = WORK_S
        self.rounds: list[Round] = []
        self.checks: list[list[str]] = []

    def start(self, sources: list[str], at: datetime) -> None:
        self._epoch = at.timestamp()
        for source in (MONITOR, *sources):
            self.add(source)

    def add(self, source: str) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self._forker, [b"."], [theirs.fileno()])
        process = Process(len(self._processes), Connection(ours.detach()))
        self._processes.append(process)
        self._resume(process, (str(self._directory), process.number, source, self._epoch, self.now))

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Let the time pass. Stop early and return True as soon as ``until`` holds."""
        end = self.now + seconds
        while not until():
            process = min((each for each in self._processes if each.state == "running"), key=lambda each: each.wakes_at)
            self.now = max(self.now, min(process.wakes_at, end))
            if process.wakes_at > end:
                return False
            signals, process.signals = process.signals, []
            self._resume(process, (self.now, signals))
        return True

    def _resume(self, process: Process, answer: object) -> None:
        """Answer the process's messages until it sleeps."""
        while True:
            process.connection.send(answer)
            answer = None
            match process.connection.recv():
                case "begin", lease, token, dates:
                    answer = len(self.rounds), 1e6 if process.behavior == "hangs" else self.work_s, process.behavior
                    self.rounds.append(Round(process, lease, token, dates, self.now))
                case "end", number, succeeded:
                    self.rounds[number].ended, self.rounds[number].succeeded = self.now, succeeded
                case "health", kinds:
                    self.checks.append(kinds)
                case "sleep", until:
                    process.wakes_at = until
                    return
                case _:
                    process.state = "exited"
                    return

    def set_behavior(self, behavior: Behavior) -> None:
        for process in self._processes:
            process.behavior = behavior

    def signal(self, process: Process, number: int) -> None:
        process.signals.append(number)
        process.wakes_at = self.now

    def _abandon_rounds(self, process: Process) -> None:
        for each in self.rounds:
            if each.process is process and each.ended > self.now:
                each.is_abandoned = True

    def freeze(self, process: Process) -> None:
        self._abandon_rounds(process)
        process.state = "frozen"

    def kill(self, process: Process) -> None:
        self._abandon_rounds(process)
        process.state = "killed"
        process.connection.close()

    def close(self) -> None:
        for process in self._processes:
            process.connection.close()
