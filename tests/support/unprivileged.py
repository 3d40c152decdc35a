"""Run a program as an unprivileged user, even if the tests run as root.

The program must finish its imports, including lazy ones, before it calls ``drop_privileges``, because afterwards it may
be unable to read the interpreter's files.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

NOBODY = 65534
CANNOT = 77
ROOT = Path(__file__).resolve().parents[2]


def drop_privileges() -> int:
    """Permanently switch to the user ``nobody`` if this process runs as root. Return the resulting user id."""
    if os.geteuid() == 0:
        try:
            os.setgroups([])
            os.setresgid(NOBODY, NOBODY, NOBODY)
            os.setresuid(NOBODY, NOBODY, NOBODY)
        except OSError:
            sys.exit(CANNOT)
    return os.geteuid()


def run_unprivileged(program: str, *arguments: str) -> str:
    """Run the program and return its output. The test is skipped if the program exits with the status CANNOT."""
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")])},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    if done.returncode == CANNOT:
        pytest.skip("root cannot switch to another user here, or that user has no usable directory")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
