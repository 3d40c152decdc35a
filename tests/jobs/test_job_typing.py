"""Tests that pyright checks ``submit`` and ``run`` against a job's parameters. mypy checks the same sample program."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

import tenure


def test_pyright_reports_exactly_the_marked_lines(tmp_path: Path) -> None:
    pytest.importorskip("basedpyright")
    source = Path(__file__).with_name("program_typed.py").read_text()
    settings = {
        "typeCheckingMode": "standard",
        "pythonVersion": "3.10",
        "enableTypeIgnoreComments": False,
        "extraPaths": [str(Path(tenure.__file__).parent.parent)],
    }
    (tmp_path / "program.py").write_text(source)
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    command = [sys.executable, "-m", "basedpyright", "--outputjson"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    reported = {each["range"]["start"]["line"] + 1 for each in json.loads(output)["generalDiagnostics"]}
    assert reported == {number for number, line in enumerate(source.splitlines(), 1) if "# type: ignore[" in line}
