"""A Raft group whose nodes may support different format levels."""

from __future__ import annotations

from typing import Any, cast

from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.server.server import Server
from tests.simulation.raft.lab import LabNode, World
from tests.simulation.raft.variants import UNMODIFIED, Variant
from tests.simulation.virtual.python_only import in_python


class Bound(Server):
    """A server that binds itself to the Raft node as soon as one is assigned."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "raft":
            self.bind(value)


class NewRelease(Bound):
    """Simulates a newer release, which accepts a higher format level and treats it like the current one."""

    def bind(self, log: Any) -> None:
        with in_python():
            super().bind(log)

    def _apply(self, index: int, term: int, command: bytes) -> None:
        super()._apply(index, term, bytes([min(command[0], FORMAT_LEVEL)]) + command[1:])


class Group(World):
    """Three Raft nodes with real servers. The nodes named in `upgraded` run a newer release."""

    def __init__(self, variant: Variant, upgraded: str) -> None:
        self._upgraded = upgraded
        super().__init__("ABC", variant, compact_bytes=1, tail_bytes=0)

    def machine_of(self, node: LabNode) -> Any:
        server = NewRelease if node.name in self._upgraded else Bound
        return server(cast(Env, node.env), new_cluster_id=lambda: b"c" * 16, peers_wall_s=lambda: 1.0)


def formed_group(variant: Variant = UNMODIFIED, upgraded: str = "") -> Group:
    """Return a group of three in its first epoch, with A as the leader."""
    group = Group(variant, upgraded)
    group.form("A")
    group.heartbeat("A", "BC", 6)
    assert [table(group, name).epoch for name in "ABC"] == [group["A"].raft.term] * 3
    return group


def table(group: Group, name: str) -> Any:
    return cast(Any, group[name].machine).table
