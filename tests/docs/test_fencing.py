"""Runs the examples in docs/locks.md and checks that stale writes are rejected."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tenure import FencedError
from tests.cli.support_cli import environ
from tests.docs.markdown import examples

PRINTED = {
    "records": ["write without the lease rejected", "b'page 7'"],
    "column": ["stale write rejected", "(12,)"],
    "fence": ["stale write rejected", "[(2,)]"],
    "gate": ["200 409"],
}


def test_every_example_is_covered() -> None:
    assert {*examples("docs/locks.md", "## Fencing tokens"), *examples("docs/locks.md", "## Records")} == set(PRINTED)


@pytest.mark.parametrize("name", PRINTED)
@pytest.mark.shows("I10")
def test_example_output(name: str, tmp_path: Path) -> None:
    program = tmp_path / f"example_{name}.py"
    program.write_text(examples("docs/locks.md")[name])
    command = [sys.executable, "-W", "error", "-W", "ignore::ResourceWarning", str(program)]
    result = subprocess.run(
        command, cwd=tmp_path, env=environ(), capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == PRINTED[name]


@pytest.mark.shows("A2")
def test_rejected_write_releases_database_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An UPDATE that matches no row still takes SQLite's write lock, so the example must roll back."""
    monkeypatch.chdir(tmp_path)
    setting, there, _ = examples("docs/locks.md")["column"].partition("with tenure.local()")
    assert there
    names: dict[str, Any] = {}
    exec(setting, names)
    with closing(names["db"]), closing(sqlite3.connect("stock.db", timeout=0)) as other:
        names["write"](11, 5)
        with pytest.raises(FencedError):
            names["write"](99, 4)
        with other:
            other.execute("UPDATE stock SET amount = 12")
