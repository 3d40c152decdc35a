"""Shutting down programs that have an embedded node."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

import tenure
from tests.support import eventually
from tests.support.nodes import free_ports


def test_only_the_node_that_breaks_the_quorum_warns(caplog: pytest.LogCaptureFixture) -> None:
    nodes = [f"127.0.0.1:{port}" for port in free_ports(3)]
    caplog.set_level("INFO", "tenure")
    with ExitStack() as stack:
        first, second, _ = (
            stack.enter_context(tenure.join(node, nodes, ephemeral=True, ready_timeout=0, drain_timeout=0))
            for node in nodes
        )
        assert first.acquire("formed", timeout=20) is not None
        eventually(lambda: caplog.text.count("peer.connected") >= 6, 30.0, "all nodes are connected")
        caplog.clear()
        first.close()
        eventually(
            lambda: caplog.text.count(f"peer.disconnected peer={nodes[0]}") >= 2, 30.0, "the others have noticed"
        )
        second.close()
        # The first node has logged this line too, when it stopped.
        eventually(
            lambda: caplog.text.count(f"peer.disconnected peer={nodes[1]}") >= 2, 30.0, "the last one has noticed"
        )
    (warning,) = (message for message in caplog.messages if message.startswith("node.majority_lost"))
    assert f"node={nodes[1]} left=1 members=3" in warning
