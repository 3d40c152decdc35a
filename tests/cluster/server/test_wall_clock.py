"""A node whose wall clock is out of range reports the error instead of forming a Raft group."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest

from tenure.cluster.config import NodeConfig
from tenure.cluster.local import LocalNode
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.protocol.codes import Status
from tenure.cluster.protocol.limits import WALL_MAX_MS
from tenure.cluster.replica.node import Node
from tenure.runtime.address import Address
from tenure.runtime.errors import CoordinationError
from tests.cluster.server.support_format_levels import Bound
from tests.simulation.raft.lab import LabNode, World

INVALID_WALL_CLOCKS = [4294967296.0, -5.0, -0.001, 2.0**64 / 1000]


class Group(World):
    """Three Raft nodes with real servers, each of which uses the latest wall clock among itself and its peers."""

    def __init__(self, cluster_id: bytes = b"c" * 16, connect: bool = True) -> None:
        self._cluster_id = cluster_id
        super().__init__("ABC", connect=connect)

    def machine_of(self, node: LabNode) -> Any:
        def wall_s() -> float:
            return max(node.env.wall(), node.raft.peers_wall_ms() / 1000)

        return Bound(cast(Env, node.env), new_cluster_id=lambda: self._cluster_id, peers_wall_s=wall_s)

    def server(self, name: str) -> Any:
        return self[name].machine


def set_wall(group: Group, name: str, wall_s: float) -> None:
    group[name].env.wall = lambda: wall_s  # type: ignore[method-assign]


@pytest.mark.shows("I2")
def test_local_node_rejects_invalid_wall_clock() -> None:
    async def begin(wall_s: float) -> int:
        env = RealEnv(asyncio.get_running_loop())
        env.wall = lambda: wall_s
        try:
            node = LocalNode(env)
            for _ in range(20):
                await asyncio.sleep(0)
            assert node.server.table.cluster_id
            node.close()
            return int(node.server.table.next_token)
        finally:
            env.close()

    for wall_s in INVALID_WALL_CLOCKS:
        with pytest.raises(CoordinationError, match="Correct this machine's clock"):
            asyncio.run(begin(wall_s))
    assert asyncio.run(begin(0.0)) == 1
    assert asyncio.run(begin(WALL_MAX_MS // 1000)) == (WALL_MAX_MS // 1000) << 21


@pytest.mark.shows("I2")
def test_node_with_invalid_wall_clock_stops_with_message(tmp_path: Path) -> None:
    async def begin(wall_s: float) -> tuple[list[str], bool, bool]:
        env = RealEnv(asyncio.get_running_loop())
        env.wall = lambda: wall_s
        errors: list[str] = []
        config = NodeConfig(Address.parse(f"unix:{tmp_path}/node"), single=True, ephemeral=True)
        node = await Node.start(env, config, config.open_storage(env), errors.append)
        try:
            assert "Correct this machine's clock" in str(node.failure)
            return errors, node.server.batcher.serving, bool(node._storage.meta.joined)
        finally:
            node.close()
            await node.net.wait_closed()
            env.close()

    for wall_s in INVALID_WALL_CLOCKS[:3]:
        (why,), serving, joined = asyncio.run(begin(wall_s))
        assert why.startswith(f"cannot form a Raft group: the wall clock reads {wall_s:.0f} s since 1970")
        assert not serving
        assert not joined


@pytest.mark.parametrize("wall_s", INVALID_WALL_CLOCKS)
@pytest.mark.shows("I2")
def test_member_with_invalid_wall_clock_joins_after_correction(wall_s: float) -> None:
    group = Group(connect=False)
    for name in "ABC":
        group[name].boot()
    set_wall(group, "B", wall_s)
    for a, b in ("AB", "BC", "AC"):
        group.link(a, b)
    (why,) = group["B"].fatal
    assert "Correct this machine's clock" in why
    assert not group["B"].storage.meta.joined
    assert not group["A"].fatal + group["C"].fatal
    group.kill("B")
    group["B"].fatal.clear()
    group.restart("B", "AC")
    group.form("A")
    group.heartbeat("A", "BC", 6)
    begins = int(1_700_000_000.0 + group.now - 60) << 21
    assert [group.server(name).table.cluster_id for name in "ABC"] == [b"c" * 16] * 3
    assert all(begins < group.server(name).table.next_token < begins + (60 << 21) for name in "ABC")


@pytest.mark.parametrize("peer_ms", [2**63, 2**64 - 1, WALL_MAX_MS + 1, -1, -(2**63)])
@pytest.mark.shows("I2")
def test_invalid_peer_time_does_not_affect_tokens(peer_ms: int) -> None:
    group = Group()
    hello = group["B"].hello()
    group["A"].raft._members.peers["B"].hello = Hello(
        "peer", "B", hello.incarnation, hello.cluster_id, {**hello.info, "wall_ms": peer_ms}
    )
    group.form("A")
    group.heartbeat("A", "BC", 6)
    assert not group["A"].fatal
    begins = int(1_700_000_000.0 + group.now - 60) << 21
    assert begins < group.server("A").table.next_token < begins + (60 << 21)


@pytest.mark.parametrize("peer_ms", [WALL_MAX_MS - 2_999, 2**63, -1, -(2**63)])
@pytest.mark.shows("I2")
def test_peers_wall_ms_ignores_out_of_range_time(peer_ms: int) -> None:
    w = World("ABC")
    hello = w["B"].hello()
    w["A"].raft._members.peers["B"].hello = Hello(
        "peer", "B", hello.incarnation, hello.cluster_id, {**hello.info, "wall_ms": peer_ms}
    )
    w.now += 3.0
    assert w["A"].raft.peers_wall_ms() == int((1_700_000_000.0 + w.now) * 1000)
    if peer_ms > 0:
        peer: Any = w["A"].raft._members.peers["B"]
        peer.hello.info["wall_ms"] = WALL_MAX_MS - 3_000
        assert w["A"].raft.peers_wall_ms() == WALL_MAX_MS


def _clock_was_set(group: Group) -> None:
    set_wall(group, "A", 4294967296.0)


def _nothing_else(group: Group) -> None:
    pass


@pytest.mark.parametrize(
    ("cluster_id", "meanwhile", "message"),
    [
        (b"c" * 16, _clock_was_set, "Correct this machine's clock"),
        (b"too short", _nothing_else, f"the INIT operation failed with status {int(Status.INVALID)}"),
    ],
)
@pytest.mark.shows("I2")
def test_leader_that_cannot_initialize_table_stops(
    cluster_id: bytes, meanwhile: Callable[[Group], None], message: str
) -> None:
    group = Group(cluster_id)
    meanwhile(group)
    with pytest.raises(AssertionError, match="A was not elected"):
        # A wins the election, but stops before `elect` returns.
        group.elect("A", "BC")
    (why,) = group["A"].fatal
    assert message in why
    assert not group.server("A").batcher.serving
    assert not group["A"].raft.is_leader
    assert not group["B"].fatal + group["C"].fatal, "the other nodes keep running and can take over"
