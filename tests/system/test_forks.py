"""Children work, whenever they were forked. ``tests/core/test_fork_hazards.py`` is the short test."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import astuple
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.certificates import HOST, Authority, options
from tests.support.nodes import ROOT, NodeGroup, free_ports

pytestmark = [pytest.mark.campaign, pytest.mark.shows("S1"), pytest.mark.timeout(1800)]

SECRET = "s" * 32
STARTS = 25
WORKERS = 8
HANGS_AFTER_S = 30
HOOKS = """
def post_worker_init(worker):
    from tests.system.program_preload import report
    report()
"""


@contextmanager
def started(command: list[str], directory: Path, variables: dict[str, str]) -> Iterator[None]:
    with (directory / "log").open("ab") as log:
        process = subprocess.Popen(
            command, cwd=directory, env=environ() | variables, stdout=log, stderr=log, start_new_session=True
        )
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def start_gunicorn(directory: Path, voters: list[str]) -> None:
    directory.mkdir()
    (directory / "hooks.py").write_text(HOOKS)
    (directory / "secret").write_text(SECRET)
    listen, http = (f"{HOST}:{port}" for port in free_ports(2))
    variables = {
        # gunicorn puts its control socket in the home directory.
        "HOME": str(directory),
        "PYTHONPATH": str(ROOT),
        "HANGS_AFTER_S": str(HANGS_AFTER_S),
        "TENURE_LISTEN": listen,
        "TENURE_DISCOVER": ",".join([*voters, listen]),
        "TENURE_SECRET_FILE": "secret",
    }
    command = [sys.executable, "-m", "gunicorn", "--preload", "--config", "hooks.py", "--timeout", "0"]
    command += ["--workers", str(WORKERS), "--bind", http, "tests.system.program_preload:app"]

    def settled() -> bool:
        hung = (directory / "log").read_text().count("Timeout (")
        return len(list(directory.glob("*.served"))) + hung >= WORKERS

    with started(command, directory, variables):
        eventually(settled, 4 * HANGS_AFTER_S, f"each worker is served or hangs, see {directory}/log")
    assert len(list(directory.glob("*.served"))) == WORKERS, (directory / "log").read_text()


def test_no_worker_of_gunicorn_with_preload_hangs_beside_two_busy_cores(tmp_path: Path) -> None:
    voters = [f"{HOST}:{port}" for port in free_ports(3)]
    with ExitStack() as stack:
        for voter in voters:
            replica = tenure.join(voter, discover=voters, secret=SECRET, data_dir=str(tmp_path / voter))
            stack.callback(replica.close, limit=0)
        assert replica.acquire("formed", timeout=60) is not None
        for _ in range(2):
            stack.enter_context(started([sys.executable, "-c", "while True: pass"], tmp_path, {}))
        for number in range(STARTS):
            start_gunicorn(tmp_path / str(number), voters)


@pytest.mark.parametrize("during", ["handshakes", "crafted chains"])
@pytest.mark.parametrize("has_certificates", [False, True], ids=["a secret", "certificates"])
def test_children_that_are_forked_during_handshakes_are_served(
    has_certificates: bool, during: str, tmp_path: Path
) -> None:
    (tmp_path / "secret").write_text(SECRET)
    arguments = ["--secret-file", str(tmp_path / "secret")]
    tls = Authority(tmp_path).issue("node", HOST) if has_certificates else None
    arguments += options(tls) if tls else []
    with NodeGroup(tmp_path, size=1, options=arguments, secret=SECRET, tls=tls) as group:
        command = [sys.executable, "-W", "ignore::DeprecationWarning", "-m", "tests.system.program_aimed_forks"]
        command += [during, group.endpoints, SECRET, *(astuple(tls) if tls else ())]
        done = subprocess.run(command, cwd=ROOT, env=environ(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
