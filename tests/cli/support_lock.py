"""Runs ``tenure lock`` or ``tenure run`` against the Raft group in a test module's fixture ``group``."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.support_cli import start, tenure
from tests.support.nodes import NodeGroup

IGNORES_TERM = (sys.executable, str(Path(__file__).with_name("program_ignores_term.py")))


class Locks:
    """Starts processes of the tenure command ``command``, and kills any that are still running on ``close``."""

    def __init__(self, group: NodeGroup, directory: Path, command: str = "lock") -> None:
        self._command = command
        self.endpoints = group.endpoints
        self._directory = directory
        self._started: list[subprocess.Popen[str]] = []

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return tenure([self._command, *arguments], self._directory, env={"TENURE_CONNECT": self.endpoints})

    def start(self, *arguments: str, stderr: int = subprocess.PIPE) -> subprocess.Popen[str]:
        process = start(
            [self._command, *arguments], self._directory, env={"TENURE_CONNECT": self.endpoints}, stderr=stderr
        )
        self._started.append(process)
        return process

    def close(self) -> None:
        for process in self._started:
            if process.poll() is None:
                process.kill()
            process.communicate()


@pytest.fixture
def locks(group: NodeGroup, tmp_path: Path) -> Iterator[Locks]:
    made = Locks(group, tmp_path)
    yield made
    made.close()


def lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []
