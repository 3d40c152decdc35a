"""A lease holder that the test pauses between checking its lease and writing.

It acquires the lease, writes a record, reads the counters and checks the lease. After a line on standard input, it
writes again regardless of the state of the lease.

Arguments: ENDPOINTS NAME LEASE_S PLAIN_PORT FENCED_PORT. It prints one JSON object before it waits and one at the end.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from typing import Any

import tenure
from tests.cluster.faults.support_store import StoreClient

RECORD = "checkpoint"


def _print_json(**found: Any) -> None:
    sys.stdout.write(json.dumps(found) + "\n")
    sys.stdout.flush()


def _is_refused(call: Callable[[], object]) -> bool:
    try:
        call()
    except (tenure.LeaseLostError, tenure.FencedError):
        return True
    return False


def main() -> None:
    endpoints, name, lease_s, plain_port, fenced_port = sys.argv[1:]
    stores = [StoreClient(int(port), f"holder:{os.getpid()}") for port in (plain_port, fenced_port)]
    with tenure.connect(endpoints) as coordinator:
        lease = coordinator.acquire(name, lease_time=float(lease_s), auto_extend=True)
        assert lease is not None
        coordinator.records.put(RECORD, b"first", lease=lease)
        values = [store.read(lease.token) or 0 for store in stores]
        lease.check()
        _print_json(token=lease.token, confidence=lease.confidence, values=values)
        if not sys.stdin.readline():
            return
        confidence = lease.confidence
        check = _is_refused(lease.check)
        put = _is_refused(lambda: coordinator.records.put(RECORD, b"stale", lease=lease))
        took = [store.write(lease.token, value + 1) for store, value in zip(stores, values, strict=True)]
        _print_json(confidence=confidence, check_refused=check, put_refused=put, took=took, released=lease.release())


if __name__ == "__main__":
    main()
