"""A client for any release. It holds one lease for good, contends for another, counts in a fenced record, and runs a schedule.

Each line of its output is a fact for the test. Any error ends it.
"""

from __future__ import annotations

import os
import select
import sys
import time
from contextlib import AbstractContextManager, nullcontext

import tenure


def say(*words: object) -> None:
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def schedule(coordinator: tenure.Coordinator) -> AbstractContextManager[object]:
    """The earliest commit stored its schedules in a format that no release reads, so it runs none."""
    if not hasattr(tenure, "scheduled"):
        return nullcontext()
    return tenure.scheduled(coordinator, "tick", every=0.5, catch_up="all")(lambda due: say("due", due.timestamp()))


def main(nodes: str, label: str) -> None:
    say("source", tenure.__file__)
    with tenure.connect(nodes, timeout=60) as coordinator:
        held = coordinator.acquire(f"held/{label}", lease_time=10, auto_extend=True)
        assert held is not None
        with schedule(coordinator):
            # The test closes the standard input to end this.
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
                    say("run", number, lease.token, began, time.monotonic())
                held.check()
        assert held.release()


if __name__ == "__main__":
    main(*sys.argv[1:])
