"""Which failures the ``tests.repeat_failures`` plugin retries, and which remain failures."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.project_files import ROOT
from tests.repeat_failures import FLAKY_MAX

HEADER = """
from pathlib import Path
import pytest

def fail_once(name, message):
    if not Path(name).exists():
        Path(name).touch()
        raise AssertionError(message)
"""
SLOW_ONCE = """
@pytest.mark.timing
@pytest.mark.parametrize("number", range({count}))
def test_is_quick(number):
    fail_once(f"slow-{{number}}", "took 2 s")
"""
# The parameter shows that only the marker counts, and not a keyword of the same name.
TWO_HOLDERS_ONCE = """
{marks}
@pytest.mark.parametrize("word", ["timing"])
def test_one_holder(word):
    fail_once("raced", "two holders")
"""


def run(directory: Path, tests: str, *options: str) -> subprocess.CompletedProcess[str]:
    (directory / "pytest.ini").write_text("[pytest]\nmarkers =\n  timing\n  shows\n")
    (directory / "test_some.py").write_text(HEADER + tests)
    path = os.pathsep.join([str(ROOT), str(ROOT / "src")])
    environ = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST")}
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-p", "tests.repeat_failures", *options],
        cwd=directory,
        env={**environ, "PYTHONPATH": path, "PYTHONHASHSEED": "99"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


def test_timing_test_that_passes_alone_is_listed_and_excused(tmp_path: Path) -> None:
    done = run(tmp_path, SLOW_ONCE.format(count=1), "-n", "1")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "FLAKY PYTHONHASHSEED=99 python -m pytest 'test_some.py::test_is_quick[0]'" in done.stdout
    assert "took 2 s" in done.stdout
    assert "1 flaky" in done.stdout.splitlines()[-1]


@pytest.mark.parametrize("marks", ['@pytest.mark.shows("I1")', ""])
def test_two_holders_fail_the_run_although_a_second_run_would_pass(tmp_path: Path, marks: str) -> None:
    done = run(tmp_path, TWO_HOLDERS_ONCE.format(marks=marks) + SLOW_ONCE.format(count=1))
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert "repeating test_some.py::test_one_holder" not in done.stdout
    assert "1 failed, 1 flaky" in done.stdout.splitlines()[-1]


@pytest.mark.parametrize("timing", ["@pytest.mark.timing", "pytestmark = pytest.mark.timing"])
def test_invariant_marked_as_timing_is_a_collection_error(tmp_path: Path, timing: str) -> None:
    done = run(tmp_path, TWO_HOLDERS_ONCE.format(marks=f'{timing}\n@pytest.mark.shows("A4", "I10")'))
    assert done.returncode == pytest.ExitCode.INTERRUPTED, done.stdout + done.stderr
    assert "tests the invariant I10, so it cannot be marked timing" in done.stdout


def test_too_many_timing_failures_fail_the_run(tmp_path: Path) -> None:
    done = run(tmp_path, SLOW_ONCE.format(count=FLAKY_MAX + 1))
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert f"{FLAKY_MAX + 1} failed" in done.stdout.splitlines()[-1]


def test_timing_test_that_fails_again_fails_the_run(tmp_path: Path) -> None:
    done = run(tmp_path, "@pytest.mark.timing\ndef test_is_quick():\n    assert False\n")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert "test_is_quick alone: failed again" in done.stdout


def test_fixture_error_in_a_timing_test_fails_the_run(tmp_path: Path) -> None:
    fixture = '@pytest.fixture(autouse=True)\ndef check():\n    yield\n    fail_once("leak", "a lease is left")\n'
    done = run(tmp_path, fixture + SLOW_ONCE.format(count=1))
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert "1 error" in done.stdout.splitlines()[-1]
