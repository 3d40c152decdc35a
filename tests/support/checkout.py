"""Builds the compiled modules in a copy of the checkout, so that other tests can run at the same time."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.project_files import ROOT


def copy_checkout(target: Path) -> None:
    ignored = shutil.ignore_patterns("__pycache__", "*.so", "*.egg-info")
    for name in ("bench", "cluster", "ext", "src", "tests"):
        shutil.copytree(ROOT / name, target / name, symlinks=True, ignore=ignored)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, target)


def build_in_place(copy: Path, python: str = sys.executable, **variables: str) -> None:
    command = [python, "setup.py", "--quiet", "build_ext", "--inplace"]
    subprocess.run(command, cwd=copy, env=os.environ | variables, check=True)
