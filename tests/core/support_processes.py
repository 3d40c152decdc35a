"""Runs short programs in a new interpreter."""

from __future__ import annotations

import subprocess
import sys
import textwrap
import time

from tests.support.project_files import ROOT

STARTUP_S = 30.0
HEAD = """
import os, sys, threading, time, warnings
warnings.simplefilter("ignore", DeprecationWarning)
import tenure
from tenure.runtime.errors import LeaseLostError, UsageError
from tests.support import eventually
print(time.monotonic(), flush=True)
"""


def run(program: str, *, within_s: float = 10.0, first: str = "") -> tuple[int, str, str, float]:
    """Run a program and return its exit status, stdout, stderr and run time in seconds, excluding imports.

    ``first`` is a line of code to run before tenure is imported.
    """
    done = subprocess.run(
        [sys.executable, "-c", first + HEAD + textwrap.dedent(program)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=STARTUP_S + within_s,
        check=False,
    )
    started, _, out = done.stdout.partition("\n")
    assert started, done.stderr
    return done.returncode, out, done.stderr, time.monotonic() - float(started)


CLOSABLE = {
    "coordinator": "resource = coordinator",
    "latch": "resource = tenure.LeaderLatch(coordinator, 'a'); resource.start(); resource.wait()",
    "elector": "resource = ThreadLeaderElector(coordinator); resource.run_if_leader('a', int).result()",
    "job": "resource = tenure.job(coordinator, 'a')(work); resource.start(); resource.submit('1'); ran.wait()",
    "supervisor": "resource = tenure.Supervisor(coordinator, ['a'].copy, work); resource.start(); ran.wait()",
    "history": "resource = History(MemorySink())",
}
KEEPERS = {"module": "sys.modules['owner'] = Owner()", "atexit": "atexit.register(id, Owner())"}


def close_in_a_finalizer(kind: str, kept_by: str) -> float:
    """Return how many seconds it takes to close an object while the interpreter exits."""
    status, out, err, _ = run(
        f"""
        import atexit
        from tenure.electors import ThreadLeaderElector
        from tenure.observe.history import History, MemorySink
        class Owner:
            def __del__(self):
                began = time.monotonic()
                resource.close()
                os.write(1, b"%f" % (time.monotonic() - began))
        def work(_):
            ran.set()
        coordinator, ran = tenure.local(), threading.Event()
        {CLOSABLE[kind]}
        {kept_by}
        """
    )
    assert status == 0
    assert "Exception ignored" not in err
    return float(out)
