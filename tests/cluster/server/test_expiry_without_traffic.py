"""Every read treats an expired lease as free, even if no batch has been applied since it expired."""

from __future__ import annotations

import pytest

from tenure._coordinator import Coordinator
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.embedded import LocalConnector, LocalNode
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.server.server import Server
from tenure.core.runtime.io_thread import IoThread
from tests.support import eventually


@pytest.mark.shows("E16", "I7")
def test_expired_lease_reads_as_free_before_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Server, "_arm_sweep", lambda self: None)
    io = IoThread("tenure-io", RealEnv)

    async def make() -> LocalNode:
        return LocalNode(io.env)

    node = io.run(make())
    with Coordinator(RaftBackend(LocalConnector(node), io=io, at_close=node.close)) as coordinator:
        for name in ("job", "other"):
            assert coordinator.acquire(name, lease_time=1.5) is not None
        assert coordinator.acquire("job") is None, "the lease is still held"
        applied_ms = node.server.table.time_ms
        eventually(lambda: coordinator.state("other").leader is None, 10.0, "the later lease has expired")
        assert [lease.name for lease in coordinator.leases()] == []
        assert node.server.table.time_ms == applied_ms, "the reads were served without applying a batch"
        assert coordinator.state("job", consistent=True).leader is None
        after = coordinator.acquire("job")
        assert after is not None
        assert after.release()
