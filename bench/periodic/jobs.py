"""The schedule and the log that all the applications share.

There are twenty jobs, each due every ten seconds, so one is due every half second. The log records when each job was
dispatched and by which process.
"""

from __future__ import annotations

import os
import time
from datetime import datetime, timezone
from typing import Final

JOBS: Final = 20
EVERY_S: Final = 0.5
TURN_S: Final = JOBS * EVERY_S
# The duration of each job.
WORK_S: Final = 0.1
# The lease time, and the timeout of the Redis locks.
LEASE_S: Final = 3

FORM: Final = os.environ.get("KILLS_FORM", "alone")
BEGIN_S: Final = float(os.environ.get("KILLS_BEGIN_S", "0"))
REDIS: Final = os.environ.get("KILLS_REDIS", "")
NODES: Final = os.environ.get("TENURE_CONNECT", "")


def first(job: int) -> datetime:
    """Return the first scheduled time of a job."""
    return datetime.fromtimestamp(BEGIN_S + job * EVERY_S, timezone.utc)


def write(what: object) -> None:
    """Append a line to the log in a single unbuffered write, so that it survives a kill."""
    file = os.open(os.environ["KILLS_FILE"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(file, f"{what} {time.time():.3f} {os.getpid()}\n".encode())
    os.close(file)


def started() -> None:
    """Log that this process is ready to dispatch jobs."""
    write("started")


def work(job: int) -> None:
    write(job)
    time.sleep(WORK_S)
