"""The ordered index survives the loss of the Raft leader, and follows the manual clock of a ``FakeCoordinator``."""

from __future__ import annotations

from pathlib import Path

import tenure
from tenure.core.index import RESERVATION_S
from tenure.testing import FakeCoordinator
from tests.contract.support_index import Client
from tests.support.nodes import NodeGroup


def test_new_leader_serves_the_index_and_wakes_clients(tmp_path: Path) -> None:
    with (
        NodeGroup(tmp_path, options=("--durability", "process")) as group,
        tenure.connect(group.endpoints) as coordinator,
    ):
        client = Client(coordinator, "jobs/")
        client.put("first", "q", 1)
        with client.listening():
            group.leader().kill()
            assert client.keys(client.take({"q": 5}, 2, name="list")) == ["first"]
            client.put("second", "q", 2, wakes="list")
            client.wait_for("list")


def test_manual_clock_ends_a_reservation() -> None:
    with FakeCoordinator() as coordinator:
        client = Client(coordinator, "jobs/")
        client.put("k", "q", 1)
        assert client.take({"q": 1}, 1).records
        coordinator.clock.advance(RESERVATION_S * 0.99)
        assert not client.take({"q": 1}, 1).records
        coordinator.clock.advance(RESERVATION_S * 0.02)
        assert client.take({"q": 1}, 1).records
