from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.docs.printed.world import World
from tests.support.project_files import ROOT


@pytest.fixture(scope="module")
def forker() -> Iterator[socket.socket]:
    for module in ("django", "fastapi", "flask", "httpx"):
        pytest.importorskip(module)
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-m", "tests.docs.printed"]
    with subprocess.Popen(command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, cwd=ROOT, env=environ({})), ours:
        theirs.close()
        yield ours


@pytest.fixture
def world(forker: socket.socket, tmp_path: Path) -> Iterator[World]:
    with closing(World(forker, tmp_path)) as world:
        yield world
    sys.stdout.write((tmp_path / "log").read_text()[-5000:])
