"""The settings that are passed to each ``with_*`` module, which must define two functions.

``client(setting)`` is a context manager that creates the library's tables and yields a ``Client``. ``work(setting,
ready)`` prepares a worker, calls ``ready()``, and then executes runs. Each run calls ``setting.started(N)`` and sleeps
for the number of seconds that this returns.
"""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from typing import Any, Final, NamedTuple

import psycopg

# Runs with a negative number take this long, so that their worker can be killed meanwhile.
LONG_RUN_S: Final = 3600.0
# Each run from this number on belongs to a customer of its own.
OTHER_CUSTOMERS: Final = 1_000_000
# One entry for each request of this process, if its library counts them.
requests: Final[list[None]] = []


class Start(NamedTuple):
    number: int
    pid: int
    at: float
    requests: int


class Client(NamedTuple):
    """The operations of one library. A run is identified by its number.

    Attributes:
        submit_many: None if the library cannot submit in bulk, in which case ``submit`` must be thread-safe.
        is_drained: returns whether the library has stored the successful completion of every run.
    """

    submit: Callable[[int], object]
    submit_many: Callable[[Sequence[int]], object] | None
    is_drained: Callable[[], bool]


class Load(NamedTuple):
    """What the workers do.

    Attributes:
        concurrency: how many runs a worker executes concurrently. None leaves the library's default.
        step: whether a run does its work inside a step.
        work_s: how long a run sleeps.
        customers: if not 0, the runs belong to this many customers in turn, and one customer's runs must not overlap.
    """

    concurrency: int | None = None
    step: bool = False
    work_s: float = 0.0
    workers: int = 1
    customers: int = 0


@dataclass(frozen=True)
class Setting:
    """One library on its own backend.

    Attributes:
        reports: all workers share this pipe, which is safe because each report is one short write.
    """

    program: str
    url: str
    load: Load
    reports: Connection

    def limit(self, option: str) -> dict[str, Any]:
        return {} if self.load.concurrency is None else {option: self.load.concurrency}

    def customer(self, number: int) -> str:
        return f"customer/{number if number >= OTHER_CUSTOMERS else number % self.load.customers}"

    @contextmanager
    def finds_nothing(self, query: str) -> Iterator[Callable[[], bool]]:
        """Yield a function that returns whether an SQL query has no rows."""
        with psycopg.connect(self.url, autocommit=True) as connection:
            yield lambda: connection.execute(f"{query} LIMIT 1").fetchone() is None

    def started(self, number: int) -> float:
        """Report that a run has started, and return how long it must take."""
        self.reports.send(Start(number, os.getpid(), time.monotonic(), len(requests)))
        return LONG_RUN_S if number < 0 else self.load.work_s

    def execute(self, number: int) -> None:
        """The whole run, for a library that calls blocking functions."""
        if seconds := self.started(number):
            time.sleep(seconds)

    def work(self, together: Barrier) -> None:
        importlib.import_module(self.program).work(self, together.wait)
