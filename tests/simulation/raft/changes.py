"""Random membership changes for the Raft simulation."""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Any

from tenure.cluster.platform.ports import ChangeOutcome
from tests.simulation.raft.lab import LabNode, World
from tests.simulation.raft.profiles import Profile


class Changes(World):
    """Adds and removes members at random, as an operator would.

    Attributes:
        outside: the nodes that are not started until they are added to the group.
        counts: how often each outcome of a membership change occurred.
    """

    profile: Profile
    outside: dict[str, None]
    paused: dict[str, list[tuple[Callable[..., None], tuple[Any, ...]]]]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.counts: Counter[str] = Counter()
        super().__init__(*args, **kwargs)

    def removed(self, name: str) -> None:
        """Handle a node that stopped because it was removed from the group.

        The node with the highest applied index must confirm the removal. The removed node's disk is wiped, because its
        data directory cannot be reused.
        """
        furthest = max(
            (node for node in self.nodes.values() if node.alive and node.name not in self.outside),
            key=lambda node: int(node.raft.status().applied_index),
        )
        if name in furthest.raft._members.lists[0].names:
            self.checker.fail("WronglyRemoved", f"{name} stopped with {self[name].fatal}, but {furthest.name} lists it")
        self[name].drive.crash_at = 0
        self.kill(name)
        self.wipe(name)
        self[name].fatal.clear()
        self.paused.pop(name, None)
        self.outside[name] = None
        self.counts["removed and told"] += 1

    def calls(self, caller: str, called: str) -> bool:
        """Return whether `called` accepts a connection from `caller`, which stops if it learns that it was removed."""
        if not (self[caller].alive and self[called].alive):
            return False
        found = self.can_connect(caller, called)
        self.on(caller, int)
        return found

    def wanted(self, name: str, peer: str) -> None:
        self.at(self.rng.uniform(0.0, 0.1), self.try_connect, name, peer)

    def not_wanted(self, name: str, peer: str) -> None:
        super().not_wanted(name, peer)
        # The peer may still need the connection, so it dials again.
        self.at(0.1, self.try_connect, peer, name)

    def random_member_change(self) -> None:
        """Add or remove a node. A new node is started first."""
        leader = next(
            (n for n in self.nodes.values() if n.alive and n.raft.is_leader and n.name not in self.paused), None
        )
        if leader is None:
            return
        members = leader.raft._members.names
        if self.profile.wipes and not all(self[name].alive and self[name].storage.meta.joined for name in members):
            # A node that lost its disk is still a member, so removing another node could leave half of the members
            # without data.
            return
        others = [name for name in self.names if name not in members]
        add = bool(others) and (len(members) == 1 or self.rng.random() < 0.55)
        name = self.rng.choice(others if add else members)
        if add and name in self.outside:
            del self.outside[name]
            self[name].configured_peers = (leader.name,)
            self[name].config.pop("single", None)
            self.start_node(name)
        self.on(leader.name, self.do_change, leader.name, add, name)

    def do_change(self, leader: str, add: bool, name: str) -> None:
        def settled(outcome: ChangeOutcome) -> None:
            self.counts[f"{'add' if add else 'remove'} {outcome.kind}"] += 1

        self.counts["asked"] += 1
        self[leader].raft.change_members(add, name, b"%d" % self.next_number(), settled)

    def members(self) -> list[LabNode]:
        """Return the members according to the running leader with the highest term."""
        leaders = [node for node in self.nodes.values() if node.alive and node.raft.is_leader]
        newest = max(leaders, key=lambda node: node.raft.term)
        return [self[name] for name in newest.raft._members.names]

    # Provided by the simulation.

    @abstractmethod
    def at(self, delay_s: float, fn: Callable[..., None], *args: Any) -> None: ...
    @abstractmethod
    def on(self, name: str, fn: Callable[..., Any], *args: Any) -> None: ...
    @abstractmethod
    def start_node(self, name: str) -> None: ...
    @abstractmethod
    def try_connect(self, a: str, b: str) -> None: ...
