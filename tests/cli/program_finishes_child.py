"""A worker that lets its child process finish after a signal, as Celery does, and prints the child's exit status."""

from __future__ import annotations

import os
import signal
import subprocess

with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
    signals = {signal.SIGTERM, signal.SIGUSR1}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    os.write(1, b"ready\n")
    signal.sigwait(signals)
os.write(1, b"%d\n" % child.returncode)
