"""The released commit's pages and tests, with today's package in place of its own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from tests.docs.released.programs import ONLY_IN_CAMPAIGN, Broken
from tests.support.project_files import ROOT
from tests.support.released import RELEASED, has_revision

PACKAGE = ("cluster", "ext", "src")


def export(checkout: Path, replaced_in_tests: Mapping[str, str]) -> None:
    if not has_revision(RELEASED):
        pytest.skip(f"needs the commit {RELEASED[:8]}, which a shallow clone or a source ZIP does not have")
    archive = subprocess.check_output(["git", "archive", RELEASED, *(f":!{name}" for name in PACKAGE)], cwd=ROOT)
    subprocess.run(["tar", "-xf", "-"], input=archive, cwd=checkout, check=True)
    for name in PACKAGE:
        (checkout / name).symlink_to(ROOT / name)
    for old, new in replaced_in_tests.items():
        found = [path for path in (checkout / "tests").rglob("*.py") if old in path.read_text(encoding="utf-8")]
        assert found, f"no released test contains {old!r}"
        for path in found:
            path.write_text(path.read_text(encoding="utf-8").replace(old, new), encoding="utf-8")


def run_pytest(checkout: Path, tests: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run some of the released tests, with their fixed seeds."""
    environ = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_ADDOPTS", "TEST_SEED"))
    }
    environ["PYTHONPATH"] = os.pathsep.join([str(checkout), str(checkout / "src")])
    command = [sys.executable, "-m", "pytest", "--quiet", "--color=no", tests, *options]
    if tests.startswith(ONLY_IN_CAMPAIGN):
        command.append("--tier=campaign")
    return subprocess.run(
        command, cwd=checkout, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )


def check_working(checkout: Path, tests: str, broken: Sequence[Broken]) -> None:
    """Check that ``tests`` pass, except for those of the broken programs."""
    left_out = [test for program in broken for test in program.tests if test.startswith(tests)]
    result = run_pytest(checkout, tests, *(f"--deselect={test}" for test in left_out))
    if left_out and result.returncode == pytest.ExitCode.NO_TESTS_COLLECTED:
        return
    # The released conftest.py prints one such line for each reason.
    skipped = re.findall(r"^skipped \d+: .*", result.stdout, re.MULTILINE)
    if skipped and result.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        pytest.skip("; ".join(skipped))
    assert result.returncode == pytest.ExitCode.OK, (
        f"{result.stdout}\nA test of the released docs fails. Repair tenure, or see tests/docs/released/programs.py."
    )


def check_broken(checkout: Path, program: Broken, changelog: str) -> None:
    """Check that the program was printed, that it has its upgrade step, and that each of its tests fails."""
    page = (checkout / program.page).read_text(encoding="utf-8")
    assert program.example in page, f"{program.page} did not print {program.example!r}"
    steps = changelog.partition(f"\n### From {RELEASED[:8]}\n")[2].partition("\n### ")[0]
    assert f"\n#### {program.step}\n" in steps, f"CHANGELOG.md has no step {program.step!r} from {RELEASED[:8]}"
    assert program.tests, f"name the tests that run {program.example!r}"
    if program.needs_luck:
        return
    for test in program.tests:
        result = run_pytest(checkout, test)
        summary = result.stdout.splitlines()[-1]
        all_failed = result.returncode == pytest.ExitCode.TESTS_FAILED and "passed" not in summary
        assert all_failed, f"{result.stdout}\n{test} is listed as broken, but does not fail"
