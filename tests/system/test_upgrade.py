"""``tests.system.upgrade`` passes for two builds of the same code, and fails if one of them is incompatible."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import zipfile
from importlib import metadata
from pathlib import Path

import pytest

import tenure
from bench.report import ROOT
from tests.support.postgres import find_programs
from tests.support.released import RELEASED, has_revision
from tests.support.required import library

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(1200), pytest.mark.shows("S8")]


@pytest.fixture(autouse=True)
def _postgresql() -> None:
    library("postgresql", "psycopg")
    find_programs()


def upgrade(*arguments: str) -> tuple[int, str]:
    command = [sys.executable, "-m", "tests.system.upgrade", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def wheel_of_this_release(directory: Path, module: str = "", added_line: str = "") -> str:
    """Pack the installed package, which needs neither git nor a compiler. A line can be added to one module."""
    package = directory / "content" / "tenure"
    shutil.copytree(Path(tenure.__file__).parent, package, ignore=shutil.ignore_patterns("__pycache__"))
    if module:
        source = (package / module).read_text()
        assert f"\n{added_line.partition(' ')[0]}: Final" in source
        (package / module).write_text(f"{source}{added_line}\n")
    version = metadata.version("tenure")
    wheel = shutil.make_archive(str(directory / "tenure"), "zip", package.parent)
    with zipfile.ZipFile(wheel, "a") as archive:
        archive.writestr(f"tenure-{version}.dist-info/METADATA", f"Name: tenure\nVersion: {version}\n")
    return str(Path(wheel).rename(directory / f"tenure-{version}.whl"))


def test_upgrade_from_the_same_code_passes(tmp_path: Path) -> None:
    status, output = upgrade(wheel_of_this_release(tmp_path))
    assert status == 0, output
    assert output.count("orders were shipped") == 2


def test_the_latest_release_shares_a_sqlite_file_with_this_one() -> None:
    """``.ci/run`` tries the other backends."""
    if not has_revision(RELEASED):
        pytest.skip("needs the git history")
    status, output = upgrade("--only", "sqlite")
    assert status == 0, output
    assert re.search(r"^sqlite .* orders were shipped", output, re.MULTILINE), output


def test_checkout_without_the_latest_release_skips_the_trial(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    subprocess.run(["git", "init", "--quiet", "--bare", tmp_path], check=True)
    monkeypatch.setenv("GIT_DIR", str(tmp_path))
    status, output = upgrade()
    assert status == 0, output
    assert output.startswith(f"SKIPPED: the upgrade from {RELEASED[:8]} needs that commit")


@pytest.mark.parametrize(
    ("backend", "module", "added_line", "symptom"),
    [
        ("raft", "cluster/net/self_signed.py", '_BINDING_PREFIX = b"other:"', "different secrets"),
        # Each release has its own holders, and it is a matter of timing which safety check notices that first.
        ("postgresql", "stores/rules/names.py", 'NAMES = "other/"', r"(holders|token|twice|repeated).*: in .* and in "),
        ("postgresql", "electors/reports/records.py", "FORMAT = 99", "health lacks the failing leader of replica"),
    ],
    ids=["handshake", "names-of-leases", "election-reports"],
)
def test_incompatible_release_fails(backend: str, module: str, added_line: str, symptom: str, tmp_path: Path) -> None:
    status, output = upgrade(wheel_of_this_release(tmp_path, module, added_line), "--only", backend)
    progress, _, failure = output.partition("FAILED")
    assert status == 1, output
    # The old release works by itself.
    assert "upgrading replica a" in progress, output
    assert re.search(symptom, failure), output


def test_unknown_revision_is_explained() -> None:
    status, output = upgrade("no-such-revision")
    assert status == 2
    assert "pass a wheel" in output
