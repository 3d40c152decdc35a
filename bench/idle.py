"""How many requests does an idle process send to its store? A real Redis counts them. It needs ``redis-server`` on the PATH.

python -m bench.idle
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import tenure
from bench.report import columns, say
from tests.stores.support_servers import Redis

COUNT = 100
STARTED_S = 12.0
COUNTED_S = 30.0
# No run is due during the measurement.
LEAP_DAY = "0 0 29 2 *"

Declare = Callable[[tenure.Coordinator, str], Any]
KINDS: dict[str, Declare] = {
    "schedules": lambda coordinator, name: tenure.scheduled(coordinator, name, cron=LEAP_DAY),
    "scheduled jobs": lambda coordinator, name: tenure.job(coordinator, name, cron=LEAP_DAY, accept_lost_writes=True),
}


def requests(server: Redis) -> int:
    """The commands that a script runs are no requests."""
    return sum(map(int, re.findall(r"cmdstat_(?:eval|evalsha|hscan):calls=(\d+)", server.ask("INFO", "commandstats"))))


def measure(declare: Declare) -> tuple[float, float]:
    """Return the requests a second, and the seconds from ``run_now`` to its run."""
    ran = threading.Event()
    with Redis().running() as server, tenure.connect(f"{server.url}?grace=0") as coordinator, ExitStack() as stack:
        for number in range(COUNT):
            stack.enter_context(declare(coordinator, f"idle-{number}")(lambda _: ran.set()))
        time.sleep(STARTED_S)
        before = requests(server)
        time.sleep(COUNTED_S)
        rate, asked = (requests(server) - before) / COUNTED_S, time.monotonic()
        coordinator.jobs.run_now(f"idle-{COUNT - 1}")
        assert ran.wait(COUNTED_S), "the request was not followed"
        return rate, time.monotonic() - asked


if __name__ == "__main__":
    rows = [[f"{COUNT} {kind}", *(f"{figure:.2f}" for figure in measure(declare))] for kind, declare in KINDS.items()]
    say("\n".join(columns(["idle", "requests a second", "run_now, s"], rows)))
