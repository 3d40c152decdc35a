"""The program of ``deploy/systemd/worker.service``. It writes its events to a file that all machines share."""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import time

# Stopping takes time, so that a successor that starts too early is noticed.
STOPPING_S = 1


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    with open("/shared/events", "a", buffering=1) as events:

        def record(event: str) -> None:
            events.write(f"{event} {socket.gethostname()} {os.environ['TENURE_TOKEN']}\n")

        try:
            fcntl.flock(events, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            record("overlap")
        record("start")
        signal.sigwait([signal.SIGTERM])
        time.sleep(STOPPING_S)
        record("stop")
    # End as a program without a handler does, because the unit must not count that as a failure.
    signal.raise_signal(signal.SIGTERM)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


if __name__ == "__main__":
    main()
