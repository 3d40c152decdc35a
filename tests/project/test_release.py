"""The workflows, and the script that prepares a release."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.docs.support_terminals import needs
from tests.support.project_files import ROOT, files, read

HOME = "https://example.com/team/tenure"
(VERSION,) = re.findall(r'^version = "(.+)"$', read("pyproject.toml"), re.MULTILINE)


def test_workflows_pass_actionlint() -> None:
    needs("actionlint")
    workflows = files(".github/workflows", suffixes=(".yml",))
    assert workflows
    checked = subprocess.run(["actionlint", *workflows], cwd=ROOT, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.quick
def test_constraints_pin_every_dependency_of_the_tests_and_have_only_versions() -> None:
    tomllib = pytest.importorskip("tomllib")
    groups = tomllib.loads(read("pyproject.toml"))["dependency-groups"]
    pinned_groups = {
        "tests/constraints.txt": ("test", "integrations", "full", "coverage", "docs", "types", "lint", "bench"),
        "tests/constraints-oldest.txt": ("oldest",),
    }
    for path, names in pinned_groups.items():
        lines = read(path).splitlines()
        assert [line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.]+( ; .+)?", line)] == []
        pinned = {Requirement(line).name for line in lines}
        wanted = {Requirement(each).name for name in names for each in groups[name] if isinstance(each, str)}
        assert set(map(canonicalize_name, wanted)) <= pinned, "run: tox -e constraints"


def prepare(directory: Path, tag: str, heading: str) -> subprocess.CompletedProcess[str]:
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, directory)
    with (directory / "README.md").open("a") as readme:
        readme.write("[Raft](https://raft.github.io)\n")
    (directory / "CHANGELOG.md").write_text(f"## {VERSION} ({heading})\n")
    command = [sys.executable, str(ROOT / ".ci/prepare_release.py"), HOME, f"refs/tags/{tag}"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


def test_release_gets_absolute_urls(tmp_path: Path) -> None:
    assert prepare(tmp_path, f"v{VERSION}", "2027-01-04").returncode == 0
    assert f'\n[project.urls]\nSource = "{HOME}"\n' in (tmp_path / "pyproject.toml").read_text()
    readme = (tmp_path / "README.md").read_text()
    assert f"]({HOME}/raw/v{VERSION}/docs/images/demo.svg)" in readme
    assert f"]({HOME}/blob/v{VERSION}/CHANGELOG.md)" in readme
    assert "[Raft](https://raft.github.io)" in readme
    assert "](docs/" not in readme


@pytest.mark.parametrize(
    ("tag", "heading", "advice"), [("v99.0", "2027-01-04", "Make them agree"), (f"v{VERSION}", "soon", "has no date")]
)
def test_release_is_refused_unless_tag_version_and_changelog_agree(
    tag: str, heading: str, advice: str, tmp_path: Path
) -> None:
    refused = prepare(tmp_path, tag, heading)
    assert (refused.returncode, advice in refused.stderr) == (1, True)
