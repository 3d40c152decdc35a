"""The program of one container: ``python -m bench.pods.replica LOAD NUMBER``. It logs what the benchmark counts."""

from __future__ import annotations

import gc
import json
import logging
import random
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import tenure
from bench.pods.loads import IDLE, IDLE_LEASES_S, LEASES_S, LOAD_FILE, LOADS

logger = logging.getLogger("pod")


def wait_for_load() -> None:
    while not Path(LOAD_FILE).exists():
        time.sleep(0.2)


def compute() -> None:
    while True:
        wait_for_load()
        # Looking at the file releases the GIL, so do that rarely.
        until = time.monotonic() + 1
        while time.monotonic() < until:
            sum(n * n for n in range(1000))


def now_and_then(hold_the_gil: Callable[[], object]) -> None:
    while True:
        wait_for_load()
        time.sleep(random.uniform(2, 8))
        hold_the_gil()


def take_locks(coordinator: tenure.Coordinator, name: str, pause_s: float) -> None:
    while True:
        time.sleep(pause_s)
        began = time.monotonic()
        try:
            with tenure.Lock(coordinator, name):
                pass
        except tenure.CoordinationError as error:
            logger.info("pod.lock_failed reason=%s", error)
        else:
            logger.info("pod.locked took_s=%.3f", time.monotonic() - began)


def main() -> None:
    name, number = sys.argv[1:]
    logging.basicConfig(level=logging.INFO, filename=f"log-{number}", format="%(created).3f %(message)s")
    load = LOADS.get(name)
    work: list[Callable[[], None]] = [compute] * (load.busy_threads if load else 0)
    heap = [[n] for n in range(3_000_000 if name == "gc" else 0)]
    if heap:
        work.append(partial(now_and_then, gc.collect))
    if name == "json":
        document = json.dumps([{"id": n, "name": f"customer {n}", "tags": ["a", "b"]} for n in range(200_000)])
        work.append(partial(now_and_then, partial(json.loads, document)))

    coordinator = tenure.join(node_process=bool(load and load.node_process))
    work.append(partial(take_locks, coordinator, f"lock-{number}", 0.1 if name == IDLE else 0.5))
    for target in work:
        threading.Thread(target=target, daemon=True).start()
    leaders = []
    for lease_s in IDLE_LEASES_S if name == IDLE else LEASES_S:
        leader = tenure.leader(coordinator, f"work-{number}-{lease_s}", pause=1, lease_time=lease_s)
        leaders.append(leader(partial(logger.info, "pod.leads lease_time=%d", lease_s)))
    tenure.serve(coordinator, *leaders)


if __name__ == "__main__":
    main()
