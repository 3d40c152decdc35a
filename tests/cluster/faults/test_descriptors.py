"""A node whose file descriptors are exhausted by idle connections can still vote, and recovers afterwards."""

from __future__ import annotations

import contextlib
import socket
import sys
from pathlib import Path

import pytest

import tenure
from tests.cluster.faults.support_machine import descriptors_limited, open_descriptors
from tests.support import eventually
from tests.support.nodes import NodeGroup

MORE = 24
IDLE_CONNECTIONS = 120


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="only Linux can set the limits of another process")
@pytest.mark.shows("E14", "G5")
def test_descriptors_run_out_and_come_back(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group, tenure.connect(group.endpoints, timeout=20.0) as coordinator:
        lease = coordinator.acquire("job", lease_time=60.0)
        assert lease is not None
        leader, victim = group.leader(), group.followers()[0]
        limit = open_descriptors(victim.pid) + MORE
        host, _, port = victim.address.rpartition(":")
        with descriptors_limited(victim.pid, limit), contextlib.ExitStack() as idle_connections:
            for _ in range(IDLE_CONNECTIONS):
                idle_connections.enter_context(socket.create_connection((host, int(port)), timeout=10.0))
            # The node accepts only some of the connections, because it reserves its last descriptors for itself.
            eventually(lambda: open_descriptors(victim.pid) > limit - MORE, 10.0, "some connections are accepted")
            # Electing a new leader needs this node's vote, which it must save in a new file.
            leader.kill()
            other = coordinator.acquire("other", lease_time=60.0)
            assert other is not None
            assert other.release()
            assert open_descriptors(victim.pid) <= limit
            assert victim.alive
        leader.start()
        with tenure.connect(victim.address, timeout=20.0) as newcomer:
            assert newcomer.acquire("job") is None
        assert lease.release()
