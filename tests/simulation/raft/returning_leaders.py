"""Simulated leadership transfers, and leaders that are re-elected while replies from their earlier term are
in flight.
"""

from __future__ import annotations

from abc import abstractmethod

from tests.simulation.raft.changes import Changes


class LeaderReturns(Changes):
    """Injects leadership transfers and re-elections of a former leader.

    Attributes:
        stalled: for each sender and receiver, the time until which messages are delayed.
        partitioned: the pairs of nodes that cannot connect to each other.
    """

    stalled: dict[tuple[str, str], float]
    partitioned: set[frozenset[str]]

    def random_reelection(self) -> None:
        """Partition the leader and one follower from the rest, so that another node is elected.

        Leadership is then transferred back, and only after that does the original leader receive the follower's old
        replies.
        """
        first = next((node.name for node in self.nodes.values() if node.alive and node.raft.is_leader), None)
        if first is None:
            return
        beside = self.rng.choice([name for name in self.names if name != first])
        pairs = {frozenset((a, b)) for a in (first, beside) for b in self.names if b not in (first, beside)}
        self.partitioned |= pairs
        for a, b in sorted(map(sorted, pairs)):
            if b in self[a].net.links and not {a, b} & set(self.paused):
                self.cut(a, b)
        back = self.rng.uniform(0.7, 1.2)
        for one, other in ((first, beside), (beside, first)):
            self.at(self.rng.uniform(0.0, 0.3), self.stall, one, other, back + 0.8)
        self.at(back, self.rejoin, pairs)
        for step in range(8):
            self.at(back + 0.1 * step, self.lead_again, first, beside)

    def stall(self, sender: str, receiver: str, seconds: float) -> None:
        self.stalled[sender, receiver] = self.now + seconds

    def lead_again(self, name: str, beside: str) -> None:
        if self[name].alive and self[name].raft.is_leader:
            self.stalled.pop((beside, name), None)
        for node in self.nodes.values():
            if node.alive and node.raft.is_leader and node.name != name:
                self.on(node.name, node.raft._transfer.start, name)

    def random_transfer(self) -> None:
        name = self.random_node()
        if self[name].alive:
            self.on(name, self.do_handover, name)

    def do_handover(self, name: str) -> None:
        self[name].raft._transfer.start(None)

    @abstractmethod
    def rejoin(self, pairs: set[frozenset[str]]) -> None: ...
    @abstractmethod
    def random_node(self) -> str: ...
