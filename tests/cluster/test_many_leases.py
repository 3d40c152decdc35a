"""One process holds thousands of auto-extended leases, loses none, and renews them all with a single operation."""

from __future__ import annotations

import asyncio
from pathlib import Path

import tenure
from tests.cluster.support_many_leases import acquire_many
from tests.support import eventually
from tests.support.nodes import NodeGroup


def test_two_thousand_leases_share_one_renewal(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, size=1) as group:
        coordinator = tenure.connect(group.endpoints, timeout=30)
        leases = asyncio.run(acquire_many(coordinator, 2_000, 15.0))
        index = coordinator.status().commit_index
        last = leases[-1]._state
        deadline = last.deadline()

        eventually(lambda: last.deadline() > deadline, 30.0, "the leases are renewed")

        assert coordinator.status().commit_index - index <= 3
        assert min(lease._state.deadline() for lease in leases) > deadline
        held = {info.name: info.token for info in coordinator.leases("many/")}
        assert held == {lease.name: lease.token for lease in leases}
        coordinator.close(limit=0)
