"""An application holds the GIL for several seconds in the process whose embedded node is the Raft leader (D6)."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

import tenure
from tests.cluster.faults.support_group import hold_the_gil, make_leader
from tests.support import eventually
from tests.support.nodes import NodeGroup

HELD_S = 2.0


@pytest.mark.shows("D6")
def test_embedded_leader_is_replaced_while_the_gil_is_held(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    group = NodeGroup(tmp_path)
    here, *there = group.nodes
    try:
        for node in there:
            node.start()
        with (
            tenure.join(here.address, group.endpoints.split(","), ephemeral=True, election_timeout=0.3) as embedded,
            tenure.connect([node.address for node in there]) as client,
        ):
            term = make_leader(group.endpoints, here.address)
            lease = client.acquire("job", lease_time=60)
            assert lease is not None
            with caplog.at_level(logging.WARNING):
                hold_the_gil(HELD_S)
                # The other nodes have elected a new leader, and this node follows it.
                eventually(lambda: embedded.status().term > term, 20, "the group has elected another leader")
                eventually(lambda: embedded.status().leader in [node.address for node in there], 20)
            # The lease from before the stall still belongs to the same holder.
            lease.check()
            assert embedded.acquire("job") is None
            state = embedded.state("job", consistent=True)
            assert state.leader is not None
            assert state.leader.token == lease.token
            assert lease.release() is True
    finally:
        for node in there:
            node.kill()
    logged = [record.message for record in caplog.records if record.message.startswith("raft.stalled")]
    # Nodes of other tests in this process may have logged the same stall.
    assert any(f"node={here.address}" in message for message in logged), logged
