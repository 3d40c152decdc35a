"""Every node of a Raft group learns the cluster id, regardless of which node proposed it."""

from __future__ import annotations

import asyncio

import pytest

from tenure.cluster.local import LocalLog
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.server.server import Server
from tests.cluster.server.support import restore


class Recorded(LocalLog):
    def __init__(self, server: Server, commands: list[bytes]) -> None:
        super().__init__(server)
        self._commands = commands

    def propose(self, command: bytes) -> int | None:
        self._commands.append(command)
        return super().propose(command)


def server_of(env: RealEnv, commands: list[bytes], reported_ids: list[bytes]) -> Server:
    server = Server(env, new_cluster_id=lambda: b"the cluster's id", peers_wall_s=env.wall)
    server.on_cluster_id = reported_ids.append
    server.bind(Recorded(server, commands))
    return server


@pytest.mark.shows("E4")
def test_each_node_learns_cluster_id_exactly_once() -> None:
    async def main() -> None:
        env = RealEnv(asyncio.get_running_loop())
        commands: list[bytes] = []
        reported_ids: tuple[list[bytes], ...] = ([], [], [])
        leader, follower, newcomer = (server_of(env, commands, ids) for ids in reported_ids)
        try:
            leader.role_changed(True, 1, "local")
            for _ in range(20):
                await asyncio.sleep(0)
            for index, command in enumerate(tuple(commands), 1):
                follower.apply(index, 1, command)
            restore(newcomer, leader.freeze()()[:])
            restore(newcomer, leader.freeze()()[:])
            assert reported_ids == ([b"the cluster's id"],) * 3
        finally:
            for server in (leader, follower, newcomer):
                server.close()
            env.close()

    asyncio.run(asyncio.wait_for(main(), 30))
