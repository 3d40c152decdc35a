"""Real processes of two releases either work together, or both report why they cannot."""

from __future__ import annotations

import shutil
import socket
from pathlib import Path

import pytest

import tenure
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.testing import NodeGroup, NodeProcess
from tests.support import eventually
from tests.support.checkout import build_in_place, copy_checkout

pytestmark = pytest.mark.shows("J3")

WITHIN_S = 30.0


@pytest.mark.parametrize("role", ["peer", "client"])
def test_older_protocol_is_refused_with_advice_on_both_sides(role: str, tmp_path: Path) -> None:
    with NodeGroup(tmp_path, 1) as group:
        (node,) = group.nodes
        host, port = node.address.split(":")
        with socket.create_connection((host, int(port)), WITHIN_S) as old, old.makefile("rb") as answer:
            old.sendall(frame(pack(["tenure", 1, role, b"", "127.0.0.1:1", b"I" * 16, b"N" * 32, {}])))
            kind, code, text = unpack(answer.read(int.from_bytes(answer.read(4), "big")))
        assert (kind, code) == ("error", "version")
        assert "upgrade the side with the lower version" in text
        eventually(lambda: text in node.log(), WITHIN_S, "the node logs the same")


def build_next_release(directory: Path) -> dict[str, str]:
    """Build this source with the next format level, and return the environment variables for running that build."""
    copy_checkout(directory)
    limits = directory / "cluster/protocol/limits.py"
    limits.write_text(
        limits.read_text().replace(
            f"\nFORMAT_LEVEL: Final = {FORMAT_LEVEL}", f"\nFORMAT_LEVEL: Final = {FORMAT_LEVEL + 1}"
        )
    )
    build_in_place(directory, CFLAGS="-O0")
    return {"PYTHONPATH": str(directory / "src")}


def wait_until_it_votes(coordinator: tenure.Coordinator, node: NodeProcess) -> None:
    def has_caught_up() -> bool:
        return any(
            each.node_id == node.address and each.connected and each.voter for each in coordinator.members.list()
        )

    eventually(has_caught_up, WITHIN_S, f"{node.address} is back")


class Update:
    """Drives a rolling upgrade of a Raft group through a client of the current release."""

    def __init__(self, group: NodeGroup, coordinator: tenure.Coordinator) -> None:
        self._group = group
        self._coordinator = coordinator
        self._token = 0

    def restart(self, node: NodeProcess, environ: dict[str, str]) -> None:
        node.environ = environ
        node.restart()
        self._group.wait_ready()

    def level_with_leader(self, node: NodeProcess) -> int:
        """Make this node the Raft leader, check that it grants a lease, and return the group's format level."""
        coordinator = self._coordinator
        wait_until_it_votes(coordinator, node)
        coordinator.transfer_leadership(node.address)
        assert coordinator.acquire("held") is None
        lease = coordinator.acquire("job")
        assert lease is not None
        assert lease.token > self._token
        self._token = lease.token
        lease.release()
        return coordinator.status().format_level


@pytest.mark.timeout(900)
@pytest.mark.campaign
def test_group_is_updated_node_by_node(tmp_path: Path) -> None:
    newer = build_next_release(tmp_path / "next")
    with NodeGroup(tmp_path) as group, tenure.connect(group.endpoints, role="admin", timeout=WITHIN_S) as coordinator:
        first, second, last = group.nodes
        update = Update(group, coordinator)
        held = coordinator.acquire("held", lease_time=60, auto_extend=True)
        assert held is not None
        update.restart(first, newer)
        update.restart(second, newer)
        assert [update.level_with_leader(node) for node in (last, second, first)] == [FORMAT_LEVEL] * 3
        # The level does not rise while a member is down, so a downgrade is still possible.
        last.kill()
        assert update.level_with_leader(second) == FORMAT_LEVEL
        update.restart(last, {})
        update.restart(second, {})
        assert update.level_with_leader(second) == FORMAT_LEVEL
        update.restart(second, newer)
        update.restart(last, newer)
        eventually(
            lambda: coordinator.status().format_level == FORMAT_LEVEL + 1, WITHIN_S, "the format level increases"
        )
        assert [update.level_with_leader(node) for node in (first, last, second)] == [FORMAT_LEVEL + 1] * 3

        last.kill()
        shutil.rmtree(last.data_dir)
        update.restart(last, {})
        advice = f"uses level {FORMAT_LEVEL + 1}: upgrade {last.address}"
        eventually(lambda: all(advice in node.log() for node in group.nodes), WITHIN_S, "all nodes log what to do")
        update.restart(last, newer)
        assert update.level_with_leader(last) == FORMAT_LEVEL + 1
        assert held.release()
