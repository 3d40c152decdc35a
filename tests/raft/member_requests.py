"""Adding and removing members in ``lab``, message by message."""

from __future__ import annotations

from typing import Any

from tenure.cluster.platform.ports import ChangeOutcome
from tests.raft.lab import World
from tests.raft.variants import WHOLE, Variant


class Asked(list[ChangeOutcome]):
    """The outcome of a request, once it is there."""

    @property
    def kind(self) -> str:
        assert len(self) <= 1
        return self[0].kind if self else "open"


def change(w: World, leader: str, verb: str, name: str, request: bytes = b"") -> Asked:
    asked = Asked()
    w[leader].raft.change_members(verb == "add", name, request or f"{verb} {name}".encode(), asked.append)
    w[leader].env.run_soon()
    return asked


def members(w: World, name: str) -> str:
    return "".join(w[name].raft._members.names)


def ready(w: World, leader: str, name: str, told: str, voters: str) -> Asked:
    """Request an addition, and deliver messages until the change is appended."""
    if name not in w.nodes:
        w.newcomer(name, told)
    asked = change(w, leader, "add", name)
    assert w.let_in(leader, name)
    w.link(leader, name)
    for _ in range(30):
        w.tick(leader)
        for other in (*voters, name):
            if w[leader].raft._members.lists[-1].change == f"add {name}".encode():
                return asked
            w.flow(leader, other)
            w.work(other)
            w.flow(other, leader)
    raise AssertionError(f"{name} has not caught up: {w[leader].raft.status()}")


def grown(names: str = "ABC", variant: Variant = WHOLE, **config: Any) -> World:
    w = World(names, variant, **config)
    w.form("A")
    w.propose("A", "x0")
    w.beat("A", [name for name in names if name != "A"])
    return w


def exchange(w: World, leader: str, others: str, rounds: int = 6) -> None:
    """Deliver heartbeats and their answers between these nodes only."""
    for _ in range(rounds):
        w.tick(leader, 0.04)
        for other in others:
            w.flow(leader, other)
            w.work(other)
            w.flow(other, leader)
