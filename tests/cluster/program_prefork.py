"""The gunicorn application for ``test_prefork.py``, whose workers share one node and take turns running a job."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

import tenure

TRY_EVERY_S = 0.25
WORK_S = 0.2
OPTIONS = tenure.ElectionOptions(wait_time=0, lease_time=10.0, min_lease_time=0.8)


def note(*words: object) -> None:
    """Append the time, the process id and ``words`` to the event log in a single write."""
    line = " ".join(map(str, (f"{time.monotonic():.6f}", os.getpid(), *words)))
    event_log = os.open(os.environ["PREFORK_DIARY"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(event_log, f"{line}\n".encode())
    os.close(event_log)


def work() -> None:
    token = tenure.assert_leader().token
    note("begins", token)
    time.sleep(WORK_S)
    note("ends", token)


def compete(coordinator: tenure.Coordinator) -> None:
    elector = tenure.LeaderElector(coordinator, OPTIONS)
    while True:
        try:
            elector.run_if_leader("job", work)
            note("tried")
        except tenure.CoordinationError as error:
            note("failed", type(error).__name__, error)
        time.sleep(TRY_EVERY_S)


def start() -> None:
    """Join the shared node and start competing. This runs in each worker after the fork."""
    directory = os.environ["PREFORK_DIRECTORY"]
    coordinator = tenure.join(os.environ["PREFORK_LISTEN"], single=True, data_dir=f"{directory}/data")
    threading.Thread(target=compete, args=(coordinator,), daemon=True).start()


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [str(os.getpid()).encode()]
