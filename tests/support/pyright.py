"""Runs pyright on a program that uses tenure."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

import tenure


def rejected_lines(source: str, tmp_path: Path, mode: str = "standard") -> set[int]:
    pytest.importorskip("basedpyright")
    settings = {
        "typeCheckingMode": mode,
        "pythonVersion": "3.10",
        "enableTypeIgnoreComments": False,
        "extraPaths": [str(Path(tenure.__file__).parent.parent)],
    }
    (tmp_path / "program.py").write_text(source)
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    command = [sys.executable, "-m", "basedpyright", "--outputjson"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    return {each["range"]["start"]["line"] + 1 for each in json.loads(output)["generalDiagnostics"]}
