"""A worker in one region. It competes for three leases and logs the times at which it believes it holds each.

Arguments: URL REGION LOG_FILE. It connects after reading a line from standard input, and exits when that is closed.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading

import tenure
from tenure.runtime.env import boot_clock

LEASE_S = 10.0
CHECK_INTERVAL_S = 0.02
SHORT_RUN_S = 0.05


def compete(coordinator: tenure.Coordinator, name: str, hold_s: float, log: int) -> None:
    """Each line has the name, the token, when the lease was requested, and a time at which it was still held."""
    while True:
        with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate):
            asked = boot_clock()
            lease = coordinator.acquire(name, lease_time=LEASE_S, wait_time=60, auto_extend=True)
            if lease is None:
                continue
            at = granted = boot_clock()
            while at - granted < hold_s and not lease.lost.is_set():
                os.write(log, f"{name} {lease.token} {asked} {at}\n".encode())
                lease.lost.wait(CHECK_INTERVAL_S)
                at = boot_clock()
            lease.release()


def main(url: str, region: str, path: str) -> None:
    log = os.open(path, os.O_WRONLY | os.O_APPEND)
    sys.stdin.readline()
    coordinator = tenure.connect(url)
    for name, hold_s in (("leader", float("inf")), (f"only-{region}", float("inf")), ("short", SHORT_RUN_S)):
        threading.Thread(target=compete, args=(coordinator, name, hold_s, log), daemon=True).start()
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
