"""The settings that are passed to each ``with_*`` module, which must define two functions.

``submitter(setting)`` is a context manager that creates the library's tables and yields a function that submits run
number N. ``work(setting)`` runs a worker that calls ``setting.started(N)`` in each run, and then sleeps for the number
of seconds that this returns.
"""

from __future__ import annotations

import importlib
import os
import time
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

# Runs with a negative number take this long, so that their worker can be killed meanwhile.
LONG_RUN_S: Final = 3600.0


class Start(NamedTuple):
    number: int
    pid: int
    at: float


@dataclass(frozen=True)
class Setting:
    """One library on its own database.

    Attributes:
        concurrency: how many runs a worker executes concurrently. None leaves the library's default.
        step: tenure's run reports from inside a step.
        reports: all workers share this pipe, which is safe because each report is one short write.
    """

    program: str
    url: str
    concurrency: int | None
    step: bool
    reports: Connection

    def limit(self, option: str) -> dict[str, Any]:
        return {} if self.concurrency is None else {option: self.concurrency}

    def started(self, number: int) -> float:
        """Report that a run has started, and return how long it must take."""
        self.reports.send(Start(number, os.getpid(), time.monotonic()))
        return LONG_RUN_S if number < 0 else 0.0

    def execute(self, number: int) -> None:
        """The whole run, for a library that calls blocking functions."""
        if seconds := self.started(number):
            time.sleep(seconds)

    def work(self) -> None:
        importlib.import_module(self.program).work(self)
