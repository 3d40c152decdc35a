"""On tenure's threads, every import and every use of OpenSSL's global locks delays a fork.

If this fails, import the module at the top of a file, or put the code inside ``delaying_forks``.
"""

from __future__ import annotations

import subprocess
import sys
from dataclasses import astuple
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.stores.support_servers import Postgres, Redis, running
from tests.support.certificates import HOST, Authority
from tests.support.nodes import free_ports

pytestmark = pytest.mark.shows("S1")

postgresql = running(Postgres)
redis = running(Redis)


def hazards(directory: Path, *arguments: str) -> list[str]:
    command = [sys.executable, str(Path(__file__).with_name("program_fork_hazards.py")), *arguments]
    done = subprocess.run(
        command, cwd=directory, env=environ(), capture_output=True, text=True, timeout=240, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.shows("U19")
@pytest.mark.parametrize("has_certificates", [False, pytest.param(True, marks=pytest.mark.campaign)])
def test_raft_group(has_certificates: bool, tmp_path: Path) -> None:
    files = astuple(Authority(tmp_path).issue("node", HOST, "localhost")) if has_certificates else ()
    names = ",".join(f"localhost:{port}" for port in free_ports(3))
    assert hazards(tmp_path, names, *files) == []


@pytest.mark.parametrize("store", ["postgresql", pytest.param("redis", marks=pytest.mark.campaign)])
def test_store(store: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = request.getfixturevalue(store).url
    subprocess.run([sys.executable, "-m", "tenure", "init", "--connect", url], capture_output=True, check=True)
    assert hazards(tmp_path, url) == []
