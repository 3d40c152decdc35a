"""Repeatedly acquires one lease, and logs timestamps to a file while holding it: ``program_holder.py URL FILE``."""

from __future__ import annotations

import contextlib
import os
import sys
import time

import tenure

LEASE_S = 1.0


def main(url: str, path: str) -> None:
    notes = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    coordinator = tenure.connect(url, wait=False)
    parent = os.getppid()
    while os.getppid() == parent:
        with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate, tenure.LeaseLostError):
            lease = coordinator.acquire("job", lease_time=LEASE_S, wait_time=5, auto_extend=True)
            with lease or contextlib.nullcontext():
                for _ in range(30 if lease else 0):
                    # Take the timestamp before the check, so that the lease was definitely held at that time.
                    now = time.monotonic()
                    assert lease is not None
                    lease.check()
                    os.write(notes, f"{now} {lease.token} {os.getpid()}\n".encode())
                    time.sleep(0.01)


if __name__ == "__main__":
    main(*sys.argv[1:])
