"""Tests replies that exceed the request size limit, using many holders with maximum-size metadata."""

from __future__ import annotations

from tenure import local
from tenure.cluster.protocol.limits import FRAME_MAX_BYTES
from tenure.core.limits import METADATA_MAX_BYTES

HOLDERS = FRAME_MAX_BYTES // METADATA_MAX_BYTES + 50
METADATA = {"text": "x" * (METADATA_MAX_BYTES - 50)}


def test_the_metadata_of_very_many_leases_can_be_read() -> None:
    with local() as coordinator:
        for _ in range(HOLDERS):
            assert coordinator.acquire("crowd", max_leaders=1024, lease_time=60, metadata=METADATA) is not None
        rows = list(coordinator.leases("crowd"))
        assert len(rows) == HOLDERS
        assert all(row.metadata == METADATA for row in rows)
        group = coordinator.group_state("crowd")
        assert len(group.leaders) == HOLDERS
        coordinator.close(limit=0.001)
