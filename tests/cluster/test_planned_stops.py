"""A Raft leader that is stopped in an orderly way hands over first, so nobody waits for the election timeout."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

import tenure
from tenure.cluster.replica.drain import NodeDrain
from tests.cluster.faults.support_group import make_leader
from tests.cluster.group.support import WITHIN_S
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

pytestmark = pytest.mark.shows("U9")


def has_handed_over(log: str, address: str) -> bool:
    """Return whether the node's last term as the leader ended while it was still running."""
    last_term = log.rpartition(f"raft.lead node={address} ")[2]
    return f"raft.transfer_started node={address} " in last_term and f"raft.step_down node={address} " in last_term


def test_standalone_node_hands_over_at_sigterm(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, options=("--log-level", "info")) as group:
        leader = group.nodes[0]
        make_leader(group.endpoints, leader.address)
        assert leader.stop() == 0
        # It does not wait long for its successor, which a busy machine may delay.
        assert "raft.transfer_started " in leader.log().rpartition("raft.lead ")[2]


@pytest.mark.parametrize(("election_s", "wait_s"), [(0.1, 0.3), (1, 0.3), (10, 3)])
def test_leader_stops_soon_although_its_successor_never_takes_over(election_s: float, wait_s: float) -> None:
    env, node = Mock(), Mock()
    node.voters.return_value = dict.fromkeys("ABC", True)
    drain = NodeDrain(env, timeout_s=0, election_timeout_s=election_s)
    for now, is_over in ((0, False), (0.99 * wait_s, False), (wait_s, True)):
        env.clock.return_value = now
        assert drain.is_over(node, "") == is_over
    assert node.raft.transfer_leadership.call_count == 1


@pytest.mark.parametrize(
    ("kind", "size", "has_sibling"),
    [("static", 3, False), ("static", 2, True), ("managed", 3, False), ("managed", 3, True)],
)
def test_embedded_node_hands_over_at_close(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    kind: str,
    size: int,
    has_sibling: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # On a busy machine, the transfer can take longer.
    monkeypatch.setattr("tenure.cluster.replica.drain.HANDOVER_S", WITHIN_S)
    caplog.set_level("INFO", "tenure")
    addresses = [f"127.0.0.1:{port}" for port in free_ports(size)]
    opened: list[tenure.Coordinator] = []

    def join(address: str) -> None:
        peers, discover = (addresses, None) if kind == "static" else (None, addresses)
        data_dir = str(tmp_path / address)
        opened.append(tenure.join(address, peers, discover=discover, data_dir=data_dir, ready_timeout=0))

    try:
        for address in addresses:
            join(address)
        eventually(lambda: all(each.ready() for each in opened), WITHIN_S)
        if has_sibling:
            join(addresses[0])
        make_leader(",".join(addresses), addresses[0])
        eventually(lambda: sum(each.voter and each.connected for each in opened[0].members.list()) == size, WITHIN_S)
        opened[0].close()
        assert has_handed_over(caplog.text, addresses[0])
        assert opened[1].acquire("work", timeout=WITHIN_S) is not None
    finally:
        for coordinator in opened:
            coordinator.close(limit=0)
