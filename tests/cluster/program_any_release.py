"""A client that runs on every release, for the upgrade tests.

It holds one lease permanently, competes for another, increments a fenced record and runs a schedule. It prints one line
per event for the test to check, and exits on any error.
"""

from __future__ import annotations

import os
import select
import sys
import time
from contextlib import AbstractContextManager, nullcontext

import tenure


def print_line(*words: object) -> None:
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def schedule(coordinator: tenure.Coordinator) -> AbstractContextManager[object]:
    """Return a schedule, except on the earliest supported commit, whose schedule format no release can read."""
    if not hasattr(tenure, "scheduled"):
        return nullcontext()
    return tenure.scheduled(coordinator, "tick", every=0.5, catch_up="all")(
        lambda due: print_line("due", due.timestamp())
    )


def main(nodes: str, label: str) -> None:
    print_line("source", tenure.__file__)
    with tenure.connect(nodes, timeout=60) as coordinator:
        held = coordinator.acquire(f"held/{label}", lease_time=10, auto_extend=True)
        assert held is not None
        with schedule(coordinator):
            # The test closes standard input to stop this loop.
            while not select.select([0], [], [], 0)[0]:
                lease = coordinator.acquire("counter", lease_time=10, wait_time=60, auto_extend=True)
                assert lease is not None
                with lease:
                    began = time.monotonic()
                    last = coordinator.records.get("count")
                    number = int(last.value) + 1 if last else 1
                    coordinator.records.put("count", str(number).encode(), lease=lease)
                    coordinator.records.put(f"written/{number}", label.encode())
                    lease.check()
                    print_line("run", number, lease.token, began, time.monotonic())
                held.check()
        assert held.release()


if __name__ == "__main__":
    main(*sys.argv[1:])
