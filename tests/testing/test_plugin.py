"""Tests for the pytest plugin as other projects use it: lazy imports, disabling it, and its failure reports."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.project_files import ROOT
from tests.testing.support_plugin import run_pytest

UNUSED = """
import sys

def test_tenure_is_not_imported(request):
    assert request.config.pluginmanager.has_plugin("tenure")
    assert not {"tenure", "cluster", "pysyncobj"} & set(sys.modules)
"""
LOGGING = """
import logging
import time

class Slow(logging.Handler):
    def emit(self, record):
        time.sleep(0.1)

def test_it(tenure_local, caplog):
    caplog.set_level(logging.DEBUG)
    logging.getLogger().handlers.insert(0, Slow())
    for _ in range(3):
        tenure_local.acquire("job").release()

def test_next_test_gets_no_leftover_records(caplog):
    from tenure.runtime import logs
    logs.flush(30)
    assert not caplog.records
"""
TASKS = """
import asyncio

import pytest
import tenure

pytestmark = pytest.mark.asyncio


async def test_fake_clock_works_with_tasks(tenure_fake):
    held = await tenure_fake.aio.acquire("job", lease_time=30)
    waits = asyncio.create_task(tenure_fake.aio.acquire("job", wait_time=60))
    await asyncio.sleep(0)
    tenure_fake.clock.advance(31)
    assert (await waits).token > held.token


async def test_node_group_works_with_tasks(tenure_group, tenure_coordinator, request):
    elector = tenure.aio.LeaderElector(tenure_coordinator)
    assert await elector.run_if_leader(request.node.name, asyncio.sleep, 0, "led") == "led"
    tenure_group.leader().kill()
    assert await elector.run_if_leader(request.node.name, asyncio.sleep, 0, "led again") == "led again"
"""
USED = "def test_it(tenure_local):\n    pass\n"
FAILING = """
def test_it(tenure_group, tenure_coordinator):
    assert tenure_coordinator.status().has_quorum
    tenure_group.nodes[0].kill()
    assert "this" == "fails"

def test_without():
    assert "this" == "too"
"""


def test_plugin_does_not_import_tenure_unless_fixture_is_used(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, {"test_unused.py": UNUSED})
    assert result.returncode == 0, result.stdout + result.stderr


def test_fixture_logs_do_not_leak_into_next_test(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, {"test_logging.py": LOGGING})
    assert result.returncode == 0, result.stdout + result.stderr


def test_fixtures_work_with_pytest_asyncio_and_xdist(tmp_path: Path) -> None:
    pytest.importorskip("pytest_asyncio")
    files = {"test_tasks_1.py": TASKS, "test_tasks_2.py": TASKS}
    options = ["-n", "2", "--dist", "loadfile", "-p", "asyncio", "-o", "asyncio_default_fixture_loop_scope=function"]
    result = run_pytest(tmp_path, files, *options)
    assert re.search(r"^4 passed", result.stdout, re.MULTILINE), result.stdout + result.stderr


def test_plugin_can_be_disabled(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, {"test_used.py": USED}, "-p", "no:tenure")
    assert "fixture 'tenure_local' not found" in result.stdout


def test_failure_shows_node_logs_and_leaves_no_processes(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, {"test_failing.py": FAILING})
    assert result.stdout.count("Raft group") == 1, result.stdout + result.stderr
    assert "(stopped)" in result.stdout
    assert "raft.formed" in result.stdout
    assert not subprocess.run(["pgrep", "-f", str(tmp_path)], capture_output=True, text=True, check=False).stdout


def test_tenure_testing_needs_no_pytest() -> None:
    program = "import sys; sys.modules['pytest'] = None; import tenure.testing; print(sorted(tenure.testing.__all__))"
    result = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    assert "ManualClock" in result.stdout
