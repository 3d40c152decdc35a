"""Tests for ``tenure demo``: its output, its result, and that it cleans up after itself."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import socket
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tenure import connect
from tenure.cli.demo.service import ChargeRequest, Count, PaymentService, count
from tests.cli.support_cli import start, tenure
from tests.support import eventually


@pytest.fixture
def scratch(tmp_path: Path) -> dict[str, str]:
    """Return environment variables that put temporary files in the test's own directory."""
    return {"TMPDIR": str(tmp_path)}


def processes_of(directory: Path) -> list[str]:
    """Return the command lines of all processes that mention ``directory``."""
    listed = subprocess.run(["ps", "-A", "-ww", "-o", "args="], capture_output=True, text=True, check=True)
    return [line for line in listed.stdout.splitlines() if str(directory) in line]


@pytest.mark.quick
def test_service_counts_duplicate_and_missed_charges() -> None:
    calls = [
        ChargeRequest(customer, key, "worker 1", 0.0)
        for customer, key in ((1, "a"), (1, "a"), (2, "b"), (2, "c"), (4, "d"))
    ]
    assert count(calls, 5) == Count(once=2, twice=1, missed=2, repeats=1)


@pytest.mark.quick
@pytest.mark.shows("U20")
def test_service_starts_without_a_reverse_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    for lookup in ("getfqdn", "gethostbyaddr", "getnameinfo"):
        monkeypatch.setattr(socket, lookup, lambda *arguments: pytest.fail(f"looked up {arguments}"))
    PaymentService("worker-1", after=1).close()


def test_every_customer_is_charged_once_after_the_leader_is_killed(tmp_path: Path, scratch: dict[str, str]) -> None:
    # The demo must ignore TENURE_CONNECT, which could point to a production store.
    result = tenure(
        ["demo", "--customers", "60", "--json"],
        tmp_path,
        env={**scratch, "TENURE_CONNECT": "redis://prod"},
        timeout_s=100,
    )
    assert result.returncode == 0, result.stderr
    summary = json.loads(result.stdout)
    assert (summary["ok"], summary["once"], summary["twice"], summary["missed"]) == (True, 60, 0, 0)
    assert summary["repeats"] >= 1
    assert set(summary["takeover_ms"]) == {"leader", "job", "vote"}
    for expected in (
        "The spare is worker-4",
        "worker-1 has the best rank",
        "Killing worker-1",
        "worker-2 leads now",
        "The voters are worker-2, worker-3, worker-4",
        "with the same idempotency key",
    ):
        assert expected in result.stderr
    assert "\x1b" not in result.stderr, "no escape codes unless stderr is a terminal"
    assert list(tmp_path.iterdir()) == []
    assert processes_of(tmp_path) == []


def test_demo_on_store_serves_dashboard_and_removes_its_namespace(tmp_path: Path, scratch: dict[str, str]) -> None:
    httpx = pytest.importorskip("httpx")
    pytest.importorskip("uvicorn")
    with connect(f"sqlite:///{tmp_path}/shop.db?namespace=shop") as own:
        own.records.put("mine", b"stays")
    with start(
        ["demo", "--customers", "10", "--web", "--connect", "sqlite:///shop.db?namespace=shop"], tmp_path, env=scratch
    ) as demo:
        try:
            assert demo.stdout is not None
            output = "".join(itertools.takewhile(lambda line: "Ctrl-C" not in line, iter(demo.stdout.readline, "")))
            assert "charged once:  10 of 10" in output, demo.communicate()
            page = re.findall(r"http://\S+", output)[0]
            eventually(
                lambda: "export-orders" in httpx.get(f"{page}/api/jobs", timeout=30).text,
                30.0,
                "the dashboard lists the jobs",
            )
            demo.send_signal(signal.SIGINT)
            assert demo.wait(30) == 0
        finally:
            demo.kill()
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        assert database.execute("SELECT DISTINCT namespace FROM tenure_documents").fetchall() == [("shop",)]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_interrupted_demo_cleans_up(tmp_path: Path, scratch: dict[str, str], number: int) -> None:
    demo = start(["demo"], tmp_path, env=scratch)
    try:
        assert demo.stdout is not None
        # Forming the group takes a few seconds, so only Ctrl-C waits for the job.
        moment = "All workers share them" if number == signal.SIGINT else "Starting four workers"
        assert any(moment in line for line in iter(demo.stdout.readline, ""))
        assert len(processes_of(tmp_path)) == 4
        os.kill(demo.pid, number)
        assert demo.wait(30) == (-9 if number == signal.SIGKILL else 128 + number)
        assert "Traceback" not in demo.communicate()[1]
    finally:
        demo.kill()
        demo.communicate()
    eventually(lambda: processes_of(tmp_path) == [], 30, "the demo's nodes and workers have exited")
    if number != signal.SIGKILL:
        assert list(tmp_path.iterdir()) == []
