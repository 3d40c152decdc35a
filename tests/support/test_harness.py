"""The stalls really stop processes, and the quick tier and the campaign notice a test that would not run."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import eventually
from tests.support.project_files import ROOT, read
from tests.support.stalls import is_stopped, stalled

TESTS = """
import pytest

def test_first(): pass
def test_second(): {second}
"""
TIERS = """
from tests.support.tiers import configure as pytest_configure
from tests.support.tiers import add_options as pytest_addoption, pytest_collection_modifyitems, pytest_ignore_collect
"""
CAMPAIGN = """
import sys
from tests import campaign

sys.exit(campaign.run(["-p", "xdist.plugin", "--numprocesses=1"], seed=7, factor=1))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.no_stalls("checks which processes are stopped")
def test_stall_stops_all_descendants_and_leaves_a_stopped_one_stopped() -> None:
    script = "sleep 600 & echo $!; sleep 600 & echo $!; wait"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, start_new_session=True) as parent:
        try:
            assert parent.stdout is not None
            running = int(parent.stdout.readline())
            frozen = int(parent.stdout.readline())
            os.kill(frozen, signal.SIGSTOP)
            with stalled(parent.pid, with_descendants=True):
                eventually(lambda: is_stopped(parent.pid) and is_stopped(running), 30)
            assert [is_stopped(pid) for pid in (parent.pid, running, frozen)] == [False, False, True]
        finally:
            os.killpg(parent.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("second", "status", "summary"),
    [
        ("pass", 0, "2 passed, 0 failed, 0 not reached"),
        ("pytest.skip()", 1, "1 passed, 0 failed, 1 not reached"),
        ("1 / 0", 1, "1 passed, 1 failed, 0 not reached"),
    ],
)
def test_campaign_passes_only_if_every_test_has_passed(tmp_path: Path, second: str, status: int, summary: str) -> None:
    (tmp_path / "test_two.py").write_text(TESTS.format(second=second))
    (tmp_path / "conftest.py").write_text("def pytest_addoption(parser): parser.addoption('--tier')")
    (tmp_path / "pytest.ini").touch()
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-c", CAMPAIGN]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (status, f"campaign with seed 7: {summary}"), done.stdout


@pytest.mark.parametrize(
    ("tier", "status", "message"), [("quick", 0, "1 passed in"), ("full", 4, "would miss test_indirect.py::test_it")]
)
def test_quick_tier_only_imports_marked_modules_and_the_full_tier_rejects_an_indirect_marker(
    tmp_path: Path, tier: str, status: int, message: str
) -> None:
    marker = "quick"
    (tmp_path / "test_direct.py").write_text(f"import pytest\n@pytest.mark.{marker}\ndef test_it(): pass")
    (tmp_path / "test_indirect.py").write_text(f"from pytest import mark\n@mark.{marker}\ndef test_it(): pass")
    (tmp_path / "conftest.py").write_text(TIERS)
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nmarkers = {marker}")
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "--color=no", "--tier", tier]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert message in done.stdout + done.stderr
    assert done.returncode == status


@pytest.mark.parametrize(
    ("arguments", "summary"), [((), "1 passed, 1 deselected"), (["."], "2 passed"), (["-k", "test"], "2 passed")]
)
def test_plain_pytest_runs_the_quick_tier(tmp_path: Path, arguments: list[str], summary: str) -> None:
    marker = "quick"
    (tmp_path / "test_two.py").write_text(
        f"import pytest\n@pytest.mark.{marker}\ndef test_a(): pass\ndef test_b(): pass"
    )
    (tmp_path / "conftest.py").write_text(TIERS)
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nmarkers = {marker}")
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "--color=no", *arguments]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert f"{summary} in" in done.stdout, done.stdout + done.stderr


def test_missing_dependency_names_the_command_that_installs_it() -> None:
    program = "import sys, pytest; sys.modules['hypothesis'] = None; sys.exit(pytest.main(['-p', 'no:cacheprovider']))"
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    complaint, *commands = done.stderr.splitlines()
    assert "need the module hypothesis" in complaint
    assert "\n".join(commands) in read("docs/internals/contributing.md")
