from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.project_files import ROOT
from tests.support.released import RELEASED, has_revision


@pytest.fixture(scope="session")
def released_source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory from which to import the released commit."""
    if not has_revision(RELEASED):
        pytest.skip(f"this checkout does not have the commit {RELEASED[:8]}")
    directory = tmp_path_factory.mktemp("released")
    archive = subprocess.check_output(["git", "archive", RELEASED, "src", "cluster"], cwd=ROOT)
    subprocess.run(["tar", "-xf", "-"], input=archive, cwd=directory, check=True)
    return directory / "src"
