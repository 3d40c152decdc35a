"""A follower that was down for a long time receives a large snapshot over a slow link that breaks halfway."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import tenure
from tests.cluster.faults.support_group import STEADY, LinkedGroup, status_of
from tests.support import eventually

VALUE = bytes(60_000)
RECORDS = 1_000
# More writes than the log retains, so the follower needs a snapshot.
WRITES = 1_800
BATCH_SIZE = 16
STATE_BYTES = RECORDS * len(VALUE)
BYTES_PER_S = 6e6
TRANSFER_WITHIN_S = 120.0

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads the memory of a process in /proc"),
]


def memory_bytes(pid: int) -> int:
    found = re.search(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return int(found[1]) * 1024


async def _write(coordinator: tenure.Coordinator) -> None:
    for first in range(0, WRITES, BATCH_SIZE):
        keys = [f"state/{number % RECORDS}" for number in range(first, first + BATCH_SIZE)]
        await asyncio.gather(*(coordinator.aio.records.put(key, VALUE) for key in keys))


@pytest.mark.shows("E10")
def test_large_snapshot_resumes_after_the_link_breaks(tmp_path: Path) -> None:
    with LinkedGroup(tmp_path, options=STEADY) as group, tenure.connect(group.endpoints, timeout=60.0) as coordinator:
        leader, away = group.leader(), group.followers()[0]
        away.kill()
        asyncio.run(_write(coordinator))
        eventually(lambda: "raft.compacted" in leader.log(), 60.0, "the log is compacted")
        term = status_of(leader).term
        memory_before = memory_bytes(leader.pid)
        carried_before = group.links.carried[leader.address, away.address]
        group.links.throttle(leader.address, away.address, BYTES_PER_S)
        away.start()

        def carried() -> int:
            return group.links.carried[leader.address, away.address] - carried_before

        memory = 0

        def grant_and_check(done: Callable[[], bool]) -> bool:
            nonlocal memory
            # The log entries that follow the snapshot need buffers of their own.
            if (used := memory_bytes(leader.pid)) > memory and carried() < 0.8 * STATE_BYTES:
                memory = used
            lease = coordinator.acquire("meanwhile", lease_time=60.0)
            assert lease is not None
            assert lease.release()
            return done()

        def serve_until(done: Callable[[], bool], what: str) -> None:
            eventually(lambda: grant_and_check(done), TRANSFER_WITHIN_S, f"{what}\n{group.logs()}")

        def installed() -> bool:
            return "raft.snapshot_installed" in away.log()

        # The writes are batched into so few entries that the follower's lag cannot tell whether it has the snapshot.
        serve_until(lambda: carried() > STATE_BYTES / 2, "half is transferred")
        assert not installed(), "leases must be granted during the transfer"
        assert group.links.cut(leader.address, away.address) > 0
        serve_until(installed, "all is transferred")
        # Measure now, before the log entries after the snapshot are sent, because they can add another 50 %.
        sent = carried()
        written = status_of(leader).commit_index
        serve_until(lambda: status_of(away).applied_index >= written, "the follower has caught up")
        assert sent < 1.4 * STATE_BYTES, f"{sent} bytes were sent, so the transfer restarted instead of resuming"
        assert memory - memory_before < STATE_BYTES / 2, f"{memory - memory_before} bytes more"
        assert status_of(leader).term == term, f"there must be no election\n{group.logs()}"
