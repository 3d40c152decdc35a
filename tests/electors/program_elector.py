"""A test program that waits for a lease and then holds it until the program is stopped by a signal.

Usage: ``program_elector ADDRESS NAME FORM LEASE_SECONDS``, where ``FORM`` is a key of ``FORMS``. The program prints
``waiting`` before it requests the lease, ``begun`` when the action starts, and ``ended`` after the action's cleanup.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time

import tenure
import tenure.electors


def options() -> tenure.ElectionOptions:
    return tenure.ElectionOptions(wait_time=60, lease_time=float(sys.argv[4]), auto_extend=True)


def emit(word: str) -> None:
    sys.stdout.write(word + "\n")
    sys.stdout.flush()


def work() -> None:
    try:
        emit("begun")
        # If a signal arrives just before a sleep begins, Python runs its handler only when that sleep ends.
        for _ in range(600):
            time.sleep(0.1)
    finally:
        time.sleep(0.2)
        emit("ended")


async def async_work() -> None:
    try:
        emit("begun")
        await asyncio.sleep(60)
    finally:
        await asyncio.sleep(0.2)
        emit("ended")


def blocking(address: str, name: str) -> None:
    with tenure.connect(address) as coordinator:
        emit("waiting")
        tenure.LeaderElector(coordinator, options()).run_if_leader(name, work)


def body(address: str, name: str) -> None:
    with tenure.connect(address) as coordinator:
        emit("waiting")
        with tenure.LeaderElector(coordinator, options()).leading(name):
            work()


def without_close(address: str, name: str) -> None:
    coordinator = tenure.connect(address)
    emit("waiting")
    tenure.LeaderElector(coordinator, options()).run_if_leader(name, work)


def in_a_loop(address: str, name: str) -> None:
    async def main() -> None:
        async with await tenure.aio.connect(address) as coordinator:
            emit("waiting")
            await tenure.aio.LeaderElector(coordinator, options()).run_if_leader(name, async_work)

    asyncio.run(main())


FORMS = {"blocking": blocking, "body": body, "without-close": without_close, "asyncio": in_a_loop}

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    FORMS[sys.argv[3]](sys.argv[1], sys.argv[2])
