"""Acquires ``job`` for a minute, starts a child and waits to be killed. Arguments: ``ENDPOINTS WHAT [renewed]``.

Prints its own process id and that of the child, or 0 if there is none.
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Callable

import tenure

WORK_S = 100.0


def fork(work: Callable[[], object]) -> int:
    child = os.fork()
    if child == 0:
        work()
        os._exit(0)
    return child


def work_without_files() -> None:
    os.closerange(0, 100)
    time.sleep(WORK_S)


def forked() -> int:
    return fork(work_without_files)


def command() -> int:
    return subprocess.Popen(["sleep", str(WORK_S)], env={}, start_new_session=True).pid


def spawned() -> int:
    worker = multiprocessing.get_context("spawn").Process(target=time.sleep, args=(WORK_S,))
    worker.start()
    assert worker.pid is not None
    return worker.pid


def daemon() -> int:
    """Start a daemon with a double fork, in its own session."""
    read, write = os.pipe()

    def begin() -> None:
        os.setsid()
        os.write(write, str(fork(work_without_files)).encode())

    os.waitpid(fork(begin), 0)
    return int(os.read(read, 20))


def unmarked() -> int:
    """Start a daemon that resets the resource limit by which the witness recognizes a holder's descendants."""
    read, write = os.pipe()

    def begin() -> None:
        os.setsid()
        resource.setrlimit(resource.RLIMIT_RTTIME, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
        os.write(write, str(fork(work_without_files)).encode())

    os.waitpid(fork(begin), 0)
    return int(os.read(read, 20))


def as_nobody(*command: str) -> int:
    started = subprocess.Popen(
        [*command, f"echo $$; exec sleep {WORK_S}"], stdout=subprocess.PIPE, start_new_session=True
    )
    assert started.stdout is not None
    return int(started.stdout.readline())


def su() -> int:
    return as_nobody("su", "nobody", "-s", "/bin/sh", "-c")


def runuser() -> int:
    return as_nobody("runuser", "-u", "nobody", "--", "sh", "-c")


def cut() -> int:
    """Break all connections of this process."""
    for name in os.listdir("/proc/self/fd"):
        try:
            with socket.socket(fileno=os.dup(int(name))) as connection:
                connection.shutdown(socket.SHUT_RDWR)
        except OSError:
            continue  # Not a socket.
    return 0


def nothing() -> int:
    return 0


STARTS = {start.__name__: start for start in (forked, command, spawned, daemon, unmarked, su, runuser, cut, nothing)}


def hold(endpoints: str, start: str, renewed: bool = False) -> None:
    coordinator = tenure.connect(endpoints)
    lease = coordinator.acquire("job", lease_time=60.0, wait_time=30.0, auto_extend=renewed)
    assert lease is not None
    sys.stdout.write(f"{os.getpid()} {STARTS[start]()}\n")
    sys.stdout.flush()
    time.sleep(WORK_S)


def fork_holders(endpoints: str) -> None:
    """Fork a new holder for each line of input, which is much faster than starting a new interpreter."""
    # Trigger the lazy imports once, before forking.
    tenure.local().close()
    child = 0
    for line in sys.stdin:
        # Reap the previous holder only now, because a busy witness can only accept a connection from a process that
        # still exists.
        if child:
            os.waitpid(child, 0)
        if (child := os.fork()) == 0:
            hold(endpoints, line.strip())


if __name__ == "__main__":
    if sys.argv[2] == "again":
        fork_holders(sys.argv[1])
    else:
        hold(sys.argv[1], sys.argv[2], len(sys.argv) > 3)
