"""Runs the program that a page of an integration begins with, against a real raft group."""

from __future__ import annotations

import itertools
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.records import Records
from tenure.core.values import Record
from tests.cli.support_cli import environ
from tests.docs.markdown import examples
from tests.support_cluster import NodeGroup


def lose_a_reply(monkeypatch: pytest.MonkeyPatch, which: int) -> None:
    """A record is written, and the writer never learns it: the write under a lease with this number, from 0 on."""
    put, writes = Records.put, itertools.count()

    def put_without_reply(records: Records, *arguments: Any, **options: Any) -> Record:
        written = put(records, *arguments, **options)
        if written.token and next(writes) == which:
            raise tenure.Indeterminate("the reply was lost")
        return written

    monkeypatch.setattr(Records, "put", put_without_reply)


def run_page(page: str, group: NodeGroup, directory: Path) -> str:
    """What the page's one program prints. Its nodes are those of ``group``."""
    (program,) = examples(page).values()
    group.start()
    nodes = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
    assert nodes in program
    (directory / "program.py").write_text(program.replace(nodes, group.endpoints))
    result = subprocess.run(
        [sys.executable, "program.py"], cwd=directory, env=environ(), capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout
