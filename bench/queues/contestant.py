"""Runs the measurements of one library in a process of its own, so that two checkouts of tenure can compete.

This module must not import tenure before ``_prepare`` has chosen the checkout.
"""

from __future__ import annotations

import importlib
import math
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Literal, NamedTuple

from bench.queues.measure import Bench
from bench.queues.setting import Load, Setting

TENURE = "bench.queues.with_tenure"
# Only these libraries have steps.
WITH_STEPS = (TENURE, "bench.queues.with_dbos")
# Only these can keep one customer's runs apart.
WITH_CUSTOMERS = (*WITH_STEPS, "bench.queues.with_procrastinate")
SETTLE_S = 3.0


class Measurement(NamedTuple):
    """One row of the table. ``size`` is the number of runs, samples or kills."""

    title: str
    kind: Literal["complete", "submit", "submit_many", "latency", "kill", "burst", "beside", "gap", "requests"]
    size: int
    load: Load = Load()
    on_raft: bool = False

    def applies_to(self, program: str) -> bool:
        if self.on_raft or self.kind == "requests":
            return program == TENURE
        if self.load.customers:
            return program in WITH_CUSTOMERS
        return not self.load.step or program in WITH_STEPS


class Contestant:
    """One library, or one checkout of tenure. ``preload`` names the modules that its workers will import."""

    def __init__(self, program: str, checkout: Path, preload: tuple[str, ...]) -> None:
        self.program = program
        self._process = ProcessPoolExecutor(
            1, multiprocessing.get_context("spawn"), initializer=_prepare, initargs=(checkout, (program, *preload))
        )

    def measure(self, measurement: Measurement, database: str) -> float | None:
        """Return a rate per second or a time in seconds, or None if the library lacks the feature."""
        return self._process.submit(_measure, self.program, measurement, database).result()

    def close(self) -> None:
        self._process.shutdown()


def _prepare(checkout: Path, preload: tuple[str, ...]) -> None:
    sys.path.insert(0, str(checkout / "src"))
    # The fork server and the Raft nodes can only find the libraries through PYTHONPATH.
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    multiprocessing.set_forkserver_preload(list(preload))
    if not Path(found := importlib.import_module("tenure").__file__ or "").is_relative_to(checkout):
        raise SystemExit(f"tenure was imported from {found} instead of {checkout}")


@contextmanager
def _raft_group() -> Iterator[str]:
    from tenure.testing import NodeGroup

    with tempfile.TemporaryDirectory() as directory, NodeGroup(directory, 3, ("--durability", "fsync")) as group:
        yield group.endpoints


def _measure(program: str, measurement: Measurement, database: str) -> float | None:
    _, kind, size, load, on_raft = measurement
    with ExitStack() as stack:
        url = stack.enter_context(_raft_group()) if on_raft else database
        reader, writer = (stack.enter_context(end) for end in multiprocessing.Pipe(duplex=False))
        setting = Setting(program, url, load, writer)
        bench = Bench(setting, reader, stack.enter_context(importlib.import_module(program).client(setting)))
        if kind == "complete":
            return bench.completion_rate(size)
        if kind in ("submit", "submit_many"):
            return bench.submit_rate(size, bulk=kind == "submit_many")
        stack.enter_context(bench.workers(load.workers))
        if kind in ("burst", "beside"):
            return bench.beside_backlog(size, SETTLE_S if kind == "beside" else 0.0)
        if kind in ("gap", "requests"):
            return bench.gap(size) if kind == "gap" else bench.requests_per_run(size)
        return bench.latency(size) if kind == "latency" else bench.resumption(size) or math.inf
