"""A command that ignores SIGTERM and keeps appending the monotonic time to a file as a heartbeat."""

from __future__ import annotations

import signal
import sys
import time

signal.signal(signal.SIGTERM, signal.SIG_IGN)
with open(sys.argv[1], "a") as file:
    while True:
        file.write(f"{time.monotonic()!r}\n")
        file.flush()
        # Sleep between writes, so that the loop does not use a whole CPU.
        time.sleep(0.005)
