"""Tests that pyright checks ``submit`` and ``run`` against a job's parameters. mypy checks the same sample program."""

from __future__ import annotations

from pathlib import Path

from tests.support.pyright import rejected_lines


def test_pyright_reports_exactly_the_marked_lines(tmp_path: Path) -> None:
    source = Path(__file__).with_name("program_typed.py").read_text()
    reported = rejected_lines(source, tmp_path)
    assert reported == {number for number, line in enumerate(source.splitlines(), 1) if "# type: ignore[" in line}
