"""A node process on a simulated host, which can be crashed and restarted and which reports to the observer."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tenure.cluster.config import NodeConfig
from tenure.cluster.protocol.codec import unpack
from tenure.cluster.protocol.limits import WAITER_SILENCE_MAX_S
from tenure.cluster.replica.node import Node
from tenure.runtime.errors import CoordinationError
from tests.simulation.cluster.cluster_time_check import Stamp
from tests.simulation.violation import Violation
from tests.simulation.virtual.host import Host

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

RESTART_S = 1.0
SILENCE_SLACK_S = 0.1


class SimNode:
    """A simulated node. If it stops itself, it is restarted as a process supervisor would do."""

    def __init__(self, world: World, host: Host, config: NodeConfig) -> None:
        self.world = world
        self.host = host
        self.config = config
        self.node: Node | None = None
        self.fatal = ""
        self.leaving = False

    @property
    def name(self) -> str:
        return self.host.name

    @property
    def up(self) -> bool:
        return self.node is not None

    @property
    def raft(self) -> Any:
        assert self.node is not None
        return self.node.raft

    @property
    def member(self) -> bool:
        return self.node is not None and bool(self.raft._members.joined)

    async def start(self) -> None:
        if self.up or self in self.world.removed:
            return
        life = self.host.life
        env = self.host.env()
        node = await Node.start(env, self.config, self.config.open_storage(env), self._stopped_itself)
        if life != self.host.life:
            # The host crashed while the node was starting.
            return
        self.node = node
        self.world.observer.has_state(self.name)
        self._watch(node, life)

    def crash(self, *, power: bool = False) -> None:
        self.node = None
        self.host.crash(power=power)

    def wipe(self) -> None:
        """Crash the node and erase its data."""
        self.crash()
        self.host.disks.clear()

    def _stopped_itself(self, why: str) -> None:
        self.fatal = why
        self.world.counts["stopped itself: " + why.partition(":")[0].partition("by index")[0][:40]] += 1
        if self.leaving and "was removed from its Raft group" in why:
            self.world.loop.call_soon(self.crash)
            return
        # A disk failure is the only other valid reason for a node to stop itself.
        if not self.host.disk_faulty:
            self.world.fail(Violation(f"{self.name} stopped itself: {why}"))
        self.world.loop.call_soon(self.crash)
        self.world.loop.call_later(RESTART_S, self.world.restart, self)

    # Hooks for the observer.

    def _watch(self, node: Node, life: int) -> None:
        server, raft, waiting = node.server, node.raft, node.server.waits
        apply, restore, changed = server.apply, server.restore, server.role_changed
        propose, grant = raft.propose, waiting.propose

        def applied(index: int, term: int, command: bytes) -> None:
            self._see(lambda: self.world.observer.applied(self.name, life, index, term, command))
            apply(index, term, command)

        def restored(loader: Any) -> None:
            before = server.table.time_ms, server.table.epoch
            restore(loader)
            self.world.observer.has_state(self.name)
            if (server.table.time_ms, server.table.epoch) < before:
                self.world.fail(Violation(f"{self.name}: a snapshot rolled its state back from {before} (I3)"))

        def role_changed(leading: bool, term: int, leader: str | None) -> None:
            if leading:
                self._see(lambda: self._elected(term))
            changed(leading, term, leader)

        def proposed(command: bytes) -> int | None:
            stamp = Stamp(self.name, 0, 0, self.host.clock(), self.world.loop.time())
            self.world.observer.proposed(command, stamp)
            return propose(command)

        def granting(waiter: Any) -> None:
            self._see(lambda: self._check_recent_contact(unpack(waiter.operation)))
            grant(waiter)

        for owner, name, hook in (
            (server, "apply", applied), (server, "restore", restored), (server, "role_changed", role_changed),
            (raft, "propose", proposed), (waiting, "propose", granting),
        ):  # fmt: skip
            setattr(owner, name, hook)

    def _see(self, check: Callable[[], None]) -> None:
        try:
            check()
        except Violation as violation:
            self.world.fail(violation)
            raise

    def _elected(self, term: int) -> None:
        """Check that no Raft leader of an earlier term can still answer from memory.

        A leader of a later term may do so. In that case this election was won with a delayed vote, and its winner
        cannot commit anything.
        """
        self.world.observer.elected(self.name, term)
        for other in self.world.nodes:
            if other is self or other.node is None or other.raft.term > term:
                continue
            if other.node.raft.has_fresh_majority():
                raise Violation(f"{self.name} leads in term {term} while {other.name} may still answer from memory")

    def _check_recent_contact(self, operation: list[Any]) -> None:
        """Check that the node has recently heard from the client of a waiter that it proposes."""
        client = operation[7].decode()
        heard_at = self.world.network.last_received_at.get((client, self.name), 0.0)
        silent_s = self.world.loop.time() - heard_at
        if silent_s > WAITER_SILENCE_MAX_S * 1.01 + SILENCE_SLACK_S:
            raise Violation(f"{self.name} proposes a waiter of {client}, which has been silent for {silent_s:.2f} s")


async def restarted(node: SimNode) -> None:
    """Start the node if it is down. If its disk is failing, the node stays down until a later call."""
    if node.up:
        return
    try:
        await node.start()
    except CoordinationError:
        if not node.host.disk_faulty:
            raise
        node.crash()
