"""The invariants of a managed group, which hold in every profile."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import TYPE_CHECKING, Any

from tenure.cluster.raft.formats import MemberList
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.replica import Replica
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.group.machine import Machine
    from tests.simulation.group.world import World


class Checks:
    """Observes the replicas and the clients.

    Attributes:
        failure: the first violation.
        groups: the ids of the groups that have formed or were recovered, oldest first.
        groups_allowed: how many groups may form without a recovery.
        committed: the latest committed member list of the newest group.
        history: the members of each committed list that differed from the one before it.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self.failure: Violation | None = None
        self.groups: list[bytes] = []
        self.groups_allowed = 1
        self.committed = MemberList(-1, ())
        self.history: list[tuple[str, ...]] = []
        self._entries: dict[tuple[bytes, int], tuple[int, bytes]] = {}
        self._confirmed: dict[str, float] = {}
        self._destroyed_at = -inf
        self._survived: set[str] = set()
        self._held: list[Any] = []
        self._token = 0
        self._nodes: list[Node] = []

    def unsafe(self, text: str) -> None:
        self.failure = self.failure or Violation(f"safety: at {self._world.loop.time():.2f} s, {text}")

    # Replicas.

    def watch(self, machine: Machine, replica: Replica) -> None:
        become_spare = replica.become_spare

        def checked(**changes: Any) -> None:
            is_member = machine.can_vote and machine.address in self.committed.names
            if is_member and [replica.meta.cluster_id] == self.groups[-1:]:
                self.unsafe(f"{machine} set its data aside while it was a member")
            self._world.counts["data set aside"] += replica.directory.has_data
            become_spare(**changes)

        vars(replica)["become_spare"] = checked

    def watch_node(self, replica: Replica, node: Node) -> None:
        apply, members, log = node.server.apply, node.raft._members, node.raft._log
        on_members = log.on_members
        self._nodes.append(node)

        def applied(index: int, term: int, command: bytes) -> None:
            apply(index, term, command)
            group = node.server.table.cluster_id
            if group and group not in self.groups:
                self._formed(replica, group, members.lists[0])
            if group and self._entries.setdefault((group, index), (term, command)) != (term, command):
                self.unsafe(f"{node.address} applied a different entry at index {index}")

        def members_applied(index: int) -> None:
            on_members(index)
            if [replica.meta.cluster_id] == self.groups[-1:] and members.lists[0].index > self.committed.index:
                self._commit(members.lists[0])

        vars(node.server)["apply"], log.on_members = applied, members_applied

    def _formed(self, replica: Replica, group: bytes, first: MemberList) -> None:
        if not replica.meta.predecessors:
            self.groups_allowed -= 1
            if self.groups_allowed < 0:
                self.unsafe(f"a second group formed of {first.names}, after {self.history[0]}")
            if len(first.names) != (1 if replica.config.single else replica.config.voters):
                self.unsafe(f"a group formed with the wrong number of voters: {first.names}")
            if self.groups:
                self._start_empty()
        self.groups.append(group)
        self._commit(first)

    def _start_empty(self) -> None:
        self._world.note("empty group")
        self._confirmed.clear()
        self._token = 0

    def member_lists(self) -> list[tuple[str, ...]]:
        """Return the committed members, and those of each later change that any log has ever held."""
        nodes = [node for node in self._nodes if [node.server.table.cluster_id] == self.groups[-1:]]
        lists = [each for node in nodes for each in node.raft._members.lists]
        return [self.committed.names, *(each.names for each in lists if each.index > self.committed.index)]

    def _commit(self, members: MemberList) -> None:
        if members.names != self.committed.names:
            self._world.note("members", *members.names)
            self.history.append(members.names)
        self.committed = members

    # Clients.

    def confirmed(self, key: str, began: float) -> None:
        self._world.counts["writes"] += 1
        self._confirmed[key] = began

    def majority_destroyed(self, survivors: list[Node]) -> None:
        """Excuse the loss of the writes so far, except for those that one of these nodes has applied."""
        self._destroyed_at = self._world.loop.time()
        self._survived = {
            key for key in self._confirmed if any(node.server.table.record(key.encode()) for node in survivors)
        }

    def check_records(self, leader: Node) -> None:
        for key, began in self._confirmed.items():
            if (began > self._destroyed_at or key in self._survived) and not leader.server.table.record(key.encode()):
                self.unsafe(f"the confirmed record {key} is lost")

    @contextmanager
    def holding(self, lease: Any) -> Iterator[None]:
        self._world.counts["grants"] += 1
        if lease.remaining() > 0:
            if any(other.remaining() > 0 for other in self._held):
                self.unsafe(f"token {lease.token} was granted while another client held the lease (I1)")
            if lease.token <= self._token:
                self.unsafe(f"token {lease.token} was granted after {self._token} (I2)")
            self._token = lease.token
        self._held.append(lease)
        try:
            yield
        finally:
            self._held.remove(lease)
