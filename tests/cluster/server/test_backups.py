"""Nodes send complete backups, one at a time and only to admins. Also covers the grace period after a restore."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from tenure._connect_raft import raft_of
from tenure._coordinator import Coordinator
from tenure.cluster._table import LeaseTable
from tenure.cluster.client.admin.backup_download import fetch_backup
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.local import LocalConnector, LocalNode
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.protocol.codec import unpack
from tenure.cluster.protocol.codes import Status
from tenure.cluster.protocol.limits import BACKUP_PIECE_BYTES
from tenure.cluster.protocol.status import MemberStatus, NodeStatus
from tenure.cluster.recovery.backup import decode, describe, new_group_state
from tenure.cluster.server import backups as backups_module
from tenure.cluster.server.backups import Backups
from tenure.core.limits import METADATA_MAX_BYTES
from tenure.runtime.errors import Unavailable, UsageError
from tenure.runtime.io_thread import IoThread
from tests.cluster.server.support import restore
from tests.support import eventually

NODE_STATUS = NodeStatus(
    has_quorum=True,
    node_id="n1",
    applied_index=7,
    caught_up=True,
    term=2,
    members=(
        MemberStatus(node_id="n2", role="follower"),
        MemberStatus(node_id="n1", role="leader"),
        MemberStatus(node_id="one that joins", role="joining node"),
    ),
)


def with_node(role: str) -> tuple[Coordinator, LocalNode]:
    """Return a coordinator with this role and its local node. Closing the coordinator also closes the node."""
    io = IoThread("tenure-io", RealEnv)

    async def make() -> LocalNode:
        return LocalNode(io.env)

    node: LocalNode = io.run(make())
    return Coordinator(RaftBackend(LocalConnector(node), io=io, at_close=node.close, role=role)), node


@pytest.mark.parametrize("any_node", [False, True])
def test_multi_chunk_backup_arrives_complete(any_node: bool, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "tenure")
    coordinator, _ = with_node("admin")
    with coordinator:
        text = {"text": "x" * (METADATA_MAX_BYTES - 50)}
        count = 2 * BACKUP_PIECE_BYTES // METADATA_MAX_BYTES + 20
        for _ in range(count):
            assert coordinator.acquire("crowd", max_leaders=1024, lease_time=60, metadata=text) is not None
        data = fetch_backup(raft_of(coordinator), any_node=any_node, timeout_s=10.0)
        assert len(data) > 2 * BACKUP_PIECE_BYTES
        backup = decode(data, "backup")
        assert (backup.node_id, backup.members) == ("local", ("local",))
        assert describe(backup, len(data))["leases"] == count
        eventually(lambda: f"backup.made bytes={len(data)}" in caplog.text, 30)
        coordinator.close(limit=0.001)


def test_backup_requires_admin_role() -> None:
    coordinator, _ = with_node("client")
    with coordinator, pytest.raises(UsageError, match="admin"):
        fetch_backup(raft_of(coordinator), any_node=False, timeout_s=5.0)


def run_async(scenario: Callable[[RealEnv], Coroutine[Any, Any, None]]) -> None:
    async def run() -> None:
        env = RealEnv(asyncio.get_running_loop())
        try:
            await asyncio.wait_for(scenario(env), 10)
        finally:
            env.close()

    asyncio.run(run())


async def get_chunk(backups: Backups, backup_id: bytes, offset: int) -> list[Any]:
    answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    backups.get(backup_id, offset, answer.set_result)
    found: list[Any] = unpack(await answer)
    return found


def test_second_backup_is_rejected_until_first_is_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(env: RealEnv) -> None:
        backups = Backups(env, lambda: lambda: b"state", lambda: NODE_STATUS, lambda: 0)
        first = asyncio.ensure_future(get_chunk(backups, b"", 0))
        await asyncio.sleep(0)
        assert await get_chunk(backups, b"", 0) == [Status.OVERLOADED, "BACKUPS_MAX"], (
            "the first backup is being created"
        )
        _, backup_id, size, offset, data = await first
        assert (size, offset) == (len(data), 0)
        assert b"joining node" not in data, "a joining node is not a member"
        assert await get_chunk(backups, b"another", 0) == [Status.OVERLOADED, "BACKUPS_MAX"], (
            "the first backup is being read"
        )
        assert await get_chunk(backups, backup_id, 10) == [Status.OK, backup_id, size, 10, data[10:]]
        monkeypatch.setattr(backups_module, "IDLE_S", 0.0)
        _, other_id, _, offset, _ = await get_chunk(backups, backup_id[::-1], 10)
        assert other_id != backup_id
        assert offset == 0, "an unknown backup id starts a new backup from the beginning"
        backups.close()

    run_async(scenario)


@pytest.mark.shows("I8")
def test_node_that_is_not_caught_up_refuses_backup() -> None:
    """Such a backup could miss recent leases, so a group restored from it would not wait for their holders."""

    async def scenario(env: RealEnv) -> None:
        backups = Backups(env, lambda: lambda: b"state", lambda: NODE_STATUS._replace(caught_up=False), lambda: 0)
        status, text, hint, again = await get_chunk(backups, b"", 0)
        assert (status, again) == (Status.REFUSED, True)
        assert "n1" in text
        assert "recover" in hint
        backups.close()

    run_async(scenario)


def test_failed_backup_is_reported_and_can_be_retried() -> None:
    states: list[Callable[[], bytes]] = [lambda: b"state"]

    def no_memory() -> bytes:
        raise MemoryError

    async def scenario(env: RealEnv) -> None:
        backups = Backups(env, lambda: states[-1], lambda: NODE_STATUS, lambda: 0)
        states.append(no_memory)
        assert (await get_chunk(backups, b"", 0))[0] == Status.OVERLOADED
        states.pop()
        assert (await get_chunk(backups, b"", 0))[0] == Status.OK
        backups.close()

    run_async(scenario)


def test_slow_backup_survives_expiry_of_previous_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups_module, "BACKUP_KEPT_S", 0.2)
    monkeypatch.setattr(backups_module, "IDLE_S", 0.0)
    over = threading.Event()

    def slow() -> bytes:
        assert over.wait(30.0)
        return b"another state"

    states: list[Callable[[], bytes]] = [slow, lambda: b"state"]

    async def scenario(env: RealEnv) -> None:
        backups = Backups(env, states.pop, lambda: NODE_STATUS, lambda: 0)
        first = await get_chunk(backups, b"", 0)
        second = asyncio.ensure_future(get_chunk(backups, b"", 0))
        env.call_later(0.4, over.set)
        status, backup_id, *_ = await second
        assert status == Status.OK
        assert backup_id != first[1]
        backups.close()

    run_async(scenario)


def test_pending_backup_request_gets_reply_on_close() -> None:
    async def scenario(env: RealEnv) -> None:
        backups = Backups(env, lambda: lambda: b"state", lambda: NODE_STATUS, lambda: 0)
        waiting = asyncio.ensure_future(get_chunk(backups, b"", 0))
        await asyncio.sleep(0)
        backups.close()
        assert await waiting == [Status.CLOSING]

    run_async(scenario)


@pytest.mark.shows("E15")
def test_grace_period_after_restore_is_not_reported_as_contention() -> None:
    coordinator, _ = restored(lease_time=600)
    with coordinator:
        assert 0 < coordinator.status().grants_in <= 600
        assert not coordinator.ready()
        for wait_time in (0.0, 0.1):
            with pytest.raises(Unavailable, match="no leases are granted yet"):
                coordinator.acquire("job", wait_time=wait_time)


@pytest.mark.shows("E15")
def test_waiting_client_is_served_after_the_grace_period() -> None:
    coordinator, _ = restored(lease_time=0.8)
    with coordinator:
        lease = coordinator.acquire("job", wait_time=30.0)
        assert lease is not None
        assert coordinator.status().grants_in == 0
        assert coordinator.ready()
        assert lease.release()


def test_idle_follower_reports_end_of_grace_period() -> None:
    """No batches arrive to advance cluster time, so the follower has to estimate it."""
    coordinator, node = restored(lease_time=0.8)
    with coordinator:
        server = node.server
        loop = raft_of(coordinator).dispatcher._env._loop  # type: ignore[attr-defined]
        node.log.leader = "another"
        loop.call_soon_threadsafe(server.role_changed, False, node.log.term + 1, "another")
        eventually(lambda: not server.cluster_clock.leading, 30.0, "the node is a follower")
        eventually(lambda: server.status().grants_in_ms == 0, 30.0, "the grace period has ended")


def restored(lease_time: float) -> tuple[Coordinator, LocalNode]:
    """Like ``with_node``, but the node starts from the backup of one that has granted a lease of this length."""
    source, _ = with_node("admin")
    assert source.acquire("job", lease_time=lease_time) is not None
    backup = decode(fetch_backup(raft_of(source), any_node=False, timeout_s=30.0), "backup")
    source.close(limit=0)
    beginning = new_group_state(backup, ["local"])
    assert beginning.wait_ms == 1000 * lease_time
    coordinator, node = with_node("client")
    loop = raft_of(coordinator).dispatcher._env._loop  # type: ignore[attr-defined]
    asyncio.run_coroutine_threadsafe(_begin(node.server, beginning.state), loop).result(30)
    return coordinator, node


async def _begin(server: Any, state: bytes) -> None:
    """Restart the server from this state, as a restored node does."""
    term = server.log.term + 1
    server.role_changed(False, term, None)
    restore(server, state)
    server.log.term = term
    server.role_changed(True, term, "local")
    for _ in range(20):
        await asyncio.sleep(0)
    assert server.table.cluster_id


@pytest.mark.parametrize("has_quorum", [True, False])
def test_backup_without_a_quorum_is_dated_by_the_last_write(has_quorum: bool) -> None:
    """A restore reports the writes after that date as lost, and the other nodes may have accepted some."""

    async def scenario(env: RealEnv) -> None:
        status = NODE_STATUS._replace(has_quorum=has_quorum)
        backups = Backups(env, lambda: LeaseTable().snapshot, lambda: status, lambda: 1234)
        *_, data = await get_chunk(backups, b"", 0)
        backups.close()
        assert (decode(data, "backup").made_ms == 1234) is not has_quorum

    run_async(scenario)
