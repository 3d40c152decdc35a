"""A Raft leader with a full disk exits with a clear error, the others continue, and it rejoins once there is space."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from pathlib import Path

import pytest

import tenure
from tests.cluster.faults.support_group import caught_up
from tests.cluster.faults.support_machine import small_disk
from tests.support import eventually
from tests.support.nodes import NodeGroup

# Enough for two preallocated journal segments, but not for a third.
DISK_BYTES = 20 << 20
METADATA = {"note": "m" * 4000}
LEASES_PER_BATCH = 400
ROUNDS_MAX = 30


async def _grants(coordinator: tenure.Coordinator, turn: int) -> dict[str, int]:
    """Acquire many leases concurrently, and return the tokens of those that were confirmed."""
    names = [f"load-{turn}-{number}" for number in range(LEASES_PER_BATCH)]
    asked = (coordinator.aio.acquire(name, lease_time=3600.0, metadata=METADATA) for name in names)
    found = await asyncio.gather(*asked, return_exceptions=True)
    for each in found:
        if isinstance(each, BaseException) and not isinstance(each, tenure.CoordinationError):
            raise each
    return {lease.name: lease.token for lease in found if lease is not None and not isinstance(lease, BaseException)}


@pytest.mark.shows("E7", "I9")
def test_leader_with_full_disk_exits_and_rejoins(tmp_path: Path) -> None:
    with ExitStack() as stack:
        group = NodeGroup(tmp_path)
        disks = {node: stack.enter_context(small_disk(node.data_dir, DISK_BYTES)) for node in group.nodes}
        for node, disk in disks.items():
            node.prefix = disk.prefix
        stack.enter_context(group)
        coordinator = stack.enter_context(tenure.connect(group.endpoints, timeout=20.0))
        acknowledged = asyncio.run(_grants(coordinator, 0))
        assert acknowledged
        full = group.leader()
        disks[full].fill()
        turns = iter(range(1, ROUNDS_MAX))
        while full.alive:
            acknowledged |= asyncio.run(_grants(coordinator, next(turns)))
        log = full.log()
        assert "No space left on device" in log.splitlines()[-1]
        assert log.splitlines()[-1].startswith("tenure: ")
        assert "Traceback" not in log

        after = coordinator.acquire("after", lease_time=3600.0)
        assert after is not None, "the other nodes continue"
        assert after.token > max(acknowledged.values())
        disks[full].empty()
        full.start()
        eventually(lambda: caught_up(group, full), 60.0, f"the node has caught up\n{group.logs()}")
        found = {lease.name: lease.token for lease in coordinator.leases("load-")}
        assert acknowledged.items() <= found.items(), "no confirmed grant may be lost"
        coordinator.close(limit=0.1)
