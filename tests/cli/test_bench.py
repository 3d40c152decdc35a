"""Tests for ``tenure bench``, which measures a Raft group without overloading it or leaving leases behind."""

from __future__ import annotations

import json
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli import bench, main
from tests.cli.support_cli import start
from tests.docs.markdown import at_ports, typed
from tests.docs.support_terminals import ports_of
from tests.support import eventually
from tests.support.nodes import NodeGroup


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeGroup]:
    with NodeGroup(tmp_path_factory.mktemp("group")) as group:
        yield group


@pytest.fixture
def measured(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], restore_logging: None
) -> Any:
    """Return a function that runs a short benchmark and returns its output."""
    monkeypatch.setattr(bench, "STAGE_S", 0.3)
    program, *words = at_ports(typed("docs/cli.md", "tenure bench"), ports_of(group)).split()

    def run(*options: str) -> str:
        assert main.run([*words, *options], prog=program) == 0
        return capsys.readouterr().out

    return run


def test_bench_measures_idle_group_and_releases_its_leases(group: NodeGroup, measured: Any) -> None:
    stages = json.loads(measured("--json"))["stages"]
    assert [stage["callers"] for stage in stages] == [1, 1, 16, 256]
    assert stages[0]["names_per_s"] <= bench.FIRST_STAGE_PER_S * 1.2
    for stage in stages:
        assert 0 < stage["acquire_ms"]["p50"] <= stage["acquire_ms"]["p99"] <= stage["acquire_ms"]["max"]
        assert sum(count for _, count in stage["acquire_histogram"]) >= stage["callers"]
    assert "acquire took" in measured()
    with tenure.connect(group.endpoints) as coordinator:
        assert not list(coordinator.leases())


def test_busy_group_gets_full_load_only_with_in_use_flag(group: NodeGroup, measured: Any) -> None:
    stop = threading.Event()

    def work() -> None:
        with tenure.connect(group.endpoints) as coordinator:
            while not stop.wait(0.02):
                lease = coordinator.acquire("work")
                assert lease is not None
                lease.release()

    other = threading.Thread(target=work)
    other.start()
    try:
        found = json.loads(measured("--json"))
        assert found["others_entries_per_s"] > bench.IDLE_ENTRIES_PER_S
        assert len(found["stages"]) == 1
        assert len(json.loads(measured("--json", "--in-use"))["stages"]) == 4
    finally:
        stop.set()
        other.join()


def test_interrupted_bench_releases_its_leases(group: NodeGroup, tmp_path: Path) -> None:
    process = start(["bench", "--connect", group.endpoints, "--in-use"], tmp_path)
    with tenure.connect(group.endpoints) as coordinator:
        eventually(lambda: bool(list(coordinator.leases("tenure-bench/"))), 20.0, "the benchmark holds a lease")
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=20)
        assert process.returncode == 130, stderr
        assert "Traceback" not in stderr
        assert not list(coordinator.leases())
