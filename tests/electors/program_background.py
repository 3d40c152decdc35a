"""A test program that exits while runs in the background are under way.

Usage: ``program_background ADDRESS NAME FORM SECONDS``, with a form of ``FORMS`` or ``latch``. It prints ``waiting`` when a second
run waits for the name, and then exits. Its action prints ``begun``, and ``ended`` this many seconds after the exit has begun.
"""

from __future__ import annotations

import concurrent.futures
import sys
import threading
import time
from typing import Any

import tenure
import tenure.electors


def say(word: str) -> None:
    sys.stdout.write(word + "\n")
    sys.stdout.flush()


leaving = threading.Event()


def work() -> None:
    say("begun")
    leaving.wait()
    time.sleep(float(sys.argv[4]))
    say("ended")


def started() -> concurrent.futures.Future[None]:
    """Run the work on a daemon thread, as a program's own threads are."""
    future: concurrent.futures.Future[None] = concurrent.futures.Future()

    def run() -> None:
        work()
        future.set_result(None)

    threading.Thread(target=run, daemon=True).start()
    return future


FORMS: dict[str, tuple[Any, Any]] = {
    "future": (tenure.electors.FutureLeaderElector, started),
    "thread": (tenure.electors.ThreadLeaderElector, work),
}


def latch(coordinator: tenure.Coordinator) -> None:
    leading = tenure.LeaderLatch(coordinator, on_lost=lambda lease: say("ended"))
    leading.start(sys.argv[2])
    if leading.wait(60):
        say("waiting")


def main() -> None:
    coordinator = tenure.connect(sys.argv[1])
    if sys.argv[3] == "latch":
        latch(coordinator)
        return
    kind, action = FORMS[sys.argv[3]]
    elector = kind(coordinator, tenure.ElectionOptions(wait_time=60, lease_time=3, auto_extend=True))
    elector.run_if_leader(sys.argv[2], action)
    while coordinator.state(sys.argv[2]).leader is None:
        time.sleep(0.01)
    elector.run_if_leader(sys.argv[2], action)
    while not coordinator.state(sys.argv[2]).waiters:
        time.sleep(0.01)
    say("waiting")
    leaving.set()


if __name__ == "__main__":
    main()
