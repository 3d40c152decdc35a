"""The ranking of ``bench.breadth``, its counters, and a small run without the other libraries."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from bench.breadth.meter import COUNTERS, Measured, counting
from bench.breadth.tables import Key, report
from bench.build import NoLoadGenerator, compiler
from bench.report import ROOT

WRITER = """
import os, socket, sys
with open(sys.argv[1], "wb", buffering=0) as file:
    file.write(bytes(100))
    os.pwrite(file.fileno(), bytes(20), 0)
    os.fsync(file.fileno())
    os.fdatasync(file.fileno())
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
    client.send(b"counted")
near, far = socket.socketpair()
near.send(b"not counted")
"""


@pytest.fixture
def _can_count() -> None:
    if sys.platform != "linux":
        pytest.skip("reads /proc")
    try:
        compiler()
    except NoLoadGenerator as reason:
        pytest.skip(str(reason))


def test_the_worst_gaps_come_first_and_noise_is_not_a_gap() -> None:
    totals = {
        Key("flat", "redis", "tenure", 10): {"CPU ms": 20.0, "syncs": 0.1},
        Key("flat", "redis", "tenure", 100): {"CPU ms": 200.0, "syncs": 9.0},
        Key("flat", "redis", "other", 100): {"CPU ms": 50.0},
        Key("square", "redis", "tenure", 10): {"CPU ms": 20.0, "sends": 100.0},
        Key("square", "redis", "tenure", 100): {"CPU ms": 400.0, "sends": 10_000.0},
    }
    results = {key: Measured(key.name, key.size, "run", figures) for key, figures in totals.items()}
    assert [" ".join(line.split()) for line in report(results, most=5)[:6]] == [
        "growth at ten times the size factor",
        "square, redis 10.00 sends per run: 10 at 10, 100 at 100",
        "flat, redis 1.00 CPU ms per run: 2 at 10, 2 at 100",
        "",
        "cost as a multiple of a peer's factor",
        "flat, redis 4.00 CPU ms per run at 100: 2, other 0.5",
    ]


@pytest.mark.usefixtures("_can_count")
def test_syncs_sends_and_bytes_are_counted_exactly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BENCH_COUNT_SENDS", "1")
    with counting() as counts:
        subprocess.run([sys.executable, "-I", "-S", "-B", "-c", WRITER, tmp_path / "file"], check=True)
        assert COUNTERS.unpack(counts.read_bytes()) == (2, 1, 120)


@pytest.mark.usefixtures("_can_count")
def test_small_run_measures_both_sizes() -> None:
    options = ["--no-peers", "--scale=0.1", "--backends", "sqlite", "memory", "--only", "steps", "simulated"]
    command = [sys.executable, "-m", "bench.breadth", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout
    rows = [line.split()[:5] for line in done.stdout.splitlines() if line.startswith("steps ")]
    assert rows == [["steps", "sqlite", "tenure", size, "step"] for size in ("1", "10")]
