"""Measure one lock that several processes acquire and release as fast as they can.

    python -m bench.peers.contention SYSTEM ADDRESS PROCESSES SECONDS

A handover is a grant to another process than the previous holder. A lock without a queue can reach a high rate with few
handovers, because the process that releases it takes it again while the others sleep.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import sys
import time
from collections.abc import Iterable
from itertools import pairwise
from multiprocessing.connection import Connection
from typing import NamedTuple

from bench.peers import install
from bench.peers.locks import Terms, locks_of
from bench.peers.users import WARM_UP_S


class Grant(NamedTuple):
    at: float
    process: int
    waited_s: float


def figures(grants: Iterable[Grant], begin: float, seconds: float) -> dict[str, float]:
    """Summarize the grants of all processes. A wait that outlasts the measurement still counts as a wait."""
    ordered = sorted(grants)
    holders = [(one.process, after.process) for one, after in pairwise(ordered) if begin <= after.at < begin + seconds]
    return {
        "per_s": len(holders) / seconds,
        "handovers_per_s": sum(previous != holder for previous, holder in holders) / seconds,
        "longest_wait_us": max(grant.waited_s for grant in ordered if grant.at >= begin) * 1e6,
    }


def contend(system: str, address: str, name: str, parent: Connection) -> None:
    """Connect, tell the parent, and take the lock repeatedly until the time that the parent replies with."""
    locks = locks_of(system, address, Terms())
    # The first lock may take longer than the warm-up.
    with locks(name):
        parent.send("ready")
    end, process, grants = parent.recv(), os.getpid(), []
    while (asked := time.monotonic()) < end:
        with locks(name):
            granted = time.monotonic()
        grants.append(Grant(granted, process, granted - asked))
    parent.send(grants)
    # Exit immediately, without waiting for the client libraries' threads.
    os._exit(0)


def start(system: str, address: str, name: str) -> Connection:
    ours, theirs = multiprocessing.Pipe()
    with theirs:
        context = multiprocessing.get_context("fork")
        context.Process(target=contend, args=(system, address, name, theirs), daemon=True).start()
    return ours


def main(system: str, address: str, processes: int, seconds: float) -> None:
    install.libraries(modules=())
    name = os.urandom(6).hex()
    children = [start(system, address, name) for _ in range(processes)]
    for child in children:
        child.recv()
    begin = time.monotonic() + WARM_UP_S
    for child in children:
        child.send(begin + seconds)
    json.dump(figures([grant for child in children for grant in child.recv()], begin, seconds), sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))
