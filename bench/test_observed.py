"""The load of ``test_cluster.py``, with and without metrics scrapes and an open ``tenure web`` dashboard."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from statistics import quantiles

import pytest

from bench.build import Phase, run_load
from bench.group import BenchGroup
from bench.report import columns
from bench.test_cluster import SHAPES, load_group, rate, shape_name, typical_us
from tenure.testing import eventually, free_ports
from tests.cluster.support_metrics import MeteredGroup, fetch

ROUNDS = 9
LEASES = 10_000
# The polling interval of ``page.js``. Prometheus scrapes far less often.
ASK_EVERY_S = 0.7


@contextmanager
def observed(urls: list[str]) -> Iterator[None]:
    """Send the requests of Prometheus and the dashboard. A real browser would run on another machine."""
    over = threading.Event()

    def ask() -> None:
        while not over.is_set():
            for url in urls:
                fetch(url)
            over.wait(ASK_EVERY_S)

    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(ask)
        try:
            yield
        finally:
            over.set()
        asking.result()


def answers(url: str) -> bool:
    try:
        return bool(fetch(url))
    except OSError:
        return False


@pytest.mark.timeout(600)
def test_grants_while_observed(tmp_path: Path, show: Callable[[str, list[str]], None]) -> None:
    rounds: dict[bool, list[list[Phase]]] = {False: [], True: []}
    page, lost = f"127.0.0.1:{free_ports(1)[0]}", list[str]()
    with MeteredGroup(tmp_path) as nodes, ExitStack() as stack:
        command = [sys.executable, "-m", "tenure", "web", "--connect", nodes.endpoints, "--listen", page, "--insecure"]
        stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        eventually(lambda: answers(f"http://{page}/readyz"), 30.0)
        urls = [
            *(f"http://{each}/metrics" for each in nodes.metrics.values()),
            f"http://{page}/api/overview",
            f"http://{page}/api/leases",
        ]
        group = BenchGroup(nodes)
        run_load(group.leader(), 1, 256, [("acquire", 10_000)], warmup_ms=0, options=["--held-max", str(LEASES)])
        for number in range(ROUNDS):
            for watched in (False, True) if number % 2 else (True, False):
                with observed(urls) if watched else nullcontext():
                    rounds[watched].append([load_group(group, shape, lost)[0] for shape in SHAPES])

    def ratio(at: int, of: Callable[[Phase], float]) -> str:
        low, middle, high = quantiles(
            of(one[at]) / of(other[at]) for one, other in zip(rounds[True], rounds[False], strict=True)
        )
        return f"{middle:.2f} ({low:.2f} to {high:.2f})"

    rows = [[f"acquire {shape_name(shape)}", ratio(at, rate), ratio(at, typical_us)] for at, shape in enumerate(SHAPES)]
    show(f"observed / alone: median and quartiles of {ROUNDS} rounds", [*columns(("", "rate", "p50"), rows), *lost])
