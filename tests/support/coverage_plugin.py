"""A pytest plugin for ``tox -e coverage``. It lets coverage.py see the nodes' processes and the Python twins."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from unittest import mock

from tenure.cli.child_process import ChildProcess

SAVES_WITHIN_S = 10
_start = ChildProcess.start
_kill = ChildProcess.kill


def start_without_fast_path(child: ChildProcess) -> None:
    child.environ.setdefault("TENURE_FAST_PATH", "0")
    _start(child)


def save_and_kill(child: ChildProcess) -> None:
    """SIGKILL would lose the data. If its input is closed, the process calls ``os._exit``, which saves it first."""
    process = child._process
    if process and process.stdin and not child.paused:
        process.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(SAVES_WITHIN_S)
    _kill(child)


def pytest_configure() -> None:
    # This runs after conftest.py has removed the variables. Tests that need the fast path turn it on again.
    os.environ["TENURE_FAST_PATH"] = "0"
    mock.patch.multiple(ChildProcess, start=start_without_fast_path, kill=save_and_kill).start()
