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


@pytest.fixture(scope="module")
def forker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[socket.socket]:
    for module in ("django", "fastapi", "flask", "httpx"):
        pytest.importorskip(module)
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-m", "tests.docs.printed"]
    # Django is set up before the fork, so it resolves the relative path of the SQLite file in this directory.
    cwd = tmp_path_factory.mktemp("forker")
    with subprocess.Popen(command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, cwd=cwd, env=environ({})), ours:
        theirs.close()
        yield ours


@pytest.fixture
def world(forker: socket.socket, tmp_path: Path) -> Iterator[World]:
    with closing(World(forker, tmp_path)) as world:
        yield world
    sys.stdout.write((tmp_path / "log").read_text()[-5000:])
