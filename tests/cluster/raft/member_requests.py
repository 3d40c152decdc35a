"""Helpers that add and remove members of a ``lab.World``, one message at a time."""

from __future__ import annotations

from typing import Any

from tenure.cluster.platform.ports import ChangeOutcome
from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import UNMODIFIED, Variant


class PendingOutcome(list[ChangeOutcome]):
    """Collects the outcome of a request. The list is empty while the request is pending."""

    @property
    def kind(self) -> str:
        assert len(self) <= 1
        return self[0].kind if self else "open"


def change(w: World, leader: str, operation: str, name: str, request: bytes = b"") -> PendingOutcome:
    result = PendingOutcome()
    w[leader].raft.change_members(operation == "add", name, request or f"{operation} {name}".encode(), result.append)
    w[leader].env.run_soon()
    return result


def members(w: World, name: str) -> str:
    return "".join(w[name].raft._members.names)


def start_adding(w: World, leader: str, name: str, configured_peers: str, voters: str) -> PendingOutcome:
    """Ask the leader to add a node, and deliver messages until the change is appended to its log."""
    if name not in w.nodes:
        w.add_node(name, configured_peers)
    result = change(w, leader, "add", name)
    assert w.can_connect(leader, name)
    w.link(leader, name)
    for _ in range(30):
        w.tick(leader)
        for other in (*voters, name):
            if w[leader].raft._members.lists[-1].change == f"add {name}".encode():
                return result
            w.deliver_all(leader, other)
            w.work(other)
            w.deliver_all(other, leader)
    raise AssertionError(f"{name} has not caught up: {w[leader].raft.status()}")


def formed_group(names: str = "ABC", variant: Variant = UNMODIFIED, **config: Any) -> World:
    w = World(names, variant, **config)
    w.form("A")
    w.propose("A", "x0")
    w.heartbeat("A", [name for name in names if name != "A"])
    return w


def exchange(w: World, leader: str, others: str, rounds: int = 6) -> None:
    """Exchange heartbeats and replies between the leader and `others` only."""
    for _ in range(rounds):
        w.tick(leader, 0.04)
        for other in others:
            w.deliver_all(leader, other)
            w.work(other)
            w.deliver_all(other, leader)
