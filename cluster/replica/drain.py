"""Keeps a node running during shutdown, until its vote is handed over or other processes no longer need it.

When all processes of an embedded group are stopped together, the idle ones finish first. If they stopped their nodes
and broke the quorum, the busy ones could neither save the results of their work nor release their leases.

Workers must not start new work meanwhile, because they may lose the quorum before they can save the result. They are
therefore notified repeatedly. The notifications expire, so that workers resume by themselves however the drain ends.

In a managed group, the leader decides all this: see ``group.policy``. In a static group, each node decides for itself.
"""

from __future__ import annotations

import asyncio
import enum
from dataclasses import dataclass
from math import inf
from typing import Final

from tenure.cluster._table import LeaseTable
from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.direct import LINK_ERRORS, DirectLink, replica_status
from tenure.cluster.config import NodeConfig
from tenure.cluster.group.policy import SHRINK_AFTER_S
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.protocol.codes import CLOSING_NODE_PREFIX, Op
from tenure.cluster.replica.node import Node
from tenure.core.limits import CANDIDATE_LEASES, ELECTION_TIMEOUT_S
from tenure.runtime import logs
from tenure.runtime.errors import UsageError

logger = logs.Logger(__name__)

# A managed group may have to elect a leader and remove several voters, after it has waited for a spare.
DRAIN_TIMEOUT_MIN_S: Final = SHRINK_AFTER_S + 3.0
# How long to keep running after the last lease is released, because its worker may still be writing history.
IDLE_S: Final = 0.5
# The leases of candidates are not work. Only this many are recognized, to keep each poll short.
CANDIDATES_SCANNED: Final = 4096
RETRY_S: Final = 0.2
RESPONSE_TIMEOUT_S: Final = 2.0
# This is also the delay before the first notification, so that a rolling restart does not pause the workers.
NOTIFY_EVERY_S: Final = 0.25
# A leadership transfer takes a few round trips. If it takes longer, its target has probably stopped too, and the others
# cannot elect a leader until this node has gone. The wait grows with a longer election timeout, as for slow networks.
HANDOVER_S: Final = 0.3
# A Raft leader that stops for one of these reasons is the last to go, so nobody needs its role.
LAST_TO_STOP: Final = ("all_closing", "permitted")


def check_drain_timeout(config: NodeConfig, drain_s: float) -> None:
    """Raise UsageError if voters with this timeout would stop before their group has shrunk, which would end it."""
    if config.discover is not None and drain_s < DRAIN_TIMEOUT_MIN_S:
        raise UsageError(
            f"drain_timeout is {drain_s:g} s, but a group with discover needs {DRAIN_TIMEOUT_MIN_S:g} s to shrink",
            "raise drain_timeout= or --drain-timeout; a replica only waits for as long as the group needs it",
        )


class Departure(enum.Enum):
    """How far a replica is on its way out."""

    STAYING = "it has a process that is not closing"
    CLOSING = "its last process is finishing its work"
    DONE = "it only waits until the group no longer needs its node"


class NodeDrain:
    """The progress of one process's shutdown, and its time limit."""

    def __init__(self, env: Env, timeout_s: float, election_timeout_s: float) -> None:
        self._env = env
        self._handover_s = HANDOVER_S * max(1.0, election_timeout_s / ELECTION_TIMEOUT_S)
        self._timeout_s = timeout_s
        self._closing_since = 0.0
        self._waiting_since: float | None = None
        self._handover_until: float | None = None
        self.departure = Departure.STAYING

    @property
    def closing_s(self) -> float | None:
        return None if self.departure is Departure.STAYING else self._env.clock() - self._closing_since

    def advance(self, departure: Departure) -> bool:
        """Return whether this is news. A replica stays after all if it gets another process."""
        if departure is self.departure or (departure is Departure.CLOSING and self.departure is Departure.DONE):
            return False
        if self.departure is Departure.STAYING:
            self._closing_since = self._env.clock()
        self.departure = departure
        return True

    def is_over(self, node: Node, reason: str) -> bool:
        """Return whether the node may stop, because there is a reason or because the time is up."""
        is_ready = bool(reason) or not self._timeout_s
        if is_ready and reason not in LAST_TO_STOP and not self._has_handed_over(node):
            return False
        if self._waiting_since is None:
            if is_ready:
                return True
            self._waiting_since = self._env.clock()
            logger.info("node.draining node=%s timeout_s=%g", node.address, self._timeout_s)
        waited_s = self._env.clock() - self._waiting_since
        if reason:
            logger.info("node.drained node=%s after_ms=%d reason=%s", node.address, waited_s * 1000, reason)
        elif waited_s >= self._timeout_s:
            logger.warning(
                "node.drain_timeout node=%s timeout_s=%g still_running=%s leases=%d",
                node.address, self._timeout_s, ",".join(_working_peers(node)) or "-", node.server.table.lease_count,
            )  # fmt: skip
        return bool(reason) or waited_s >= self._timeout_s

    def _has_handed_over(self, node: Node) -> bool:
        """Transfer the Raft leadership once, and return whether there is nothing left to wait for. Poll this.

        If the leader just stopped, all requests would wait for the election timeout.
        """
        voters = node.voters()
        connected = sum(voters.values())
        has_successor = connected > max(1, len(voters) // 2)
        if not (node.raft.is_leader and has_successor):
            return True
        if self._handover_until is None:
            self._handover_until = self._env.clock() + self._handover_s
            node.raft.transfer_leadership(None, lambda outcome: None)
        return self._env.clock() >= self._handover_until


class RemainingWork:
    """Tells from the lease table when the work that a drain waits for has ended."""

    def __init__(self, now: float) -> None:
        self._leases_seen_at = now
        self._worker_seen_at = -inf

    def reason_to_stop(self, table: LeaseTable, now: float, *, all_done: bool) -> str:
        """Poll this. ``all_done`` means that all replicas have finished their own work."""
        candidates, _ = table.scan(CANDIDATE_LEASES.encode(), b"", 0, CANDIDATES_SCANNED, table.time_ms)
        if has_work := table.lease_count > len(candidates):
            self._leases_seen_at = now
        # Processes without a node of their own may still be working. A worker renews its leases through a session.
        if has_work and table.session_count:
            self._worker_seen_at = now
        if all_done and now - self._worker_seen_at >= IDLE_S:
            return "all_closing"
        return "no_leases" if now - self._leases_seen_at >= IDLE_S else ""


def _announcement_id(hello: Hello) -> bytes:
    """Return the client id that announces this node's shutdown. It is different for each start of the node."""
    return CLOSING_NODE_PREFIX + bytes(hello.boot or b"")


def _peers(node: Node) -> dict[str, Hello]:
    voters = node.voters()
    return {peer: hello for peer, hello in sorted(node.net.hellos().items()) if peer in voters}


def _working_peers(node: Node) -> list[str]:
    """Return the connected voters that have not announced their shutdown."""
    has_client = node.server.connections.has_client
    return [peer for peer, hello in _peers(node).items() if not has_client(_announcement_id(hello))]


@dataclass(frozen=True, slots=True)
class _Announced:
    """A peer that knows of this node's shutdown, and what it last said about itself."""

    link: DirectLink
    votes: bool
    replica_closing: bool


class StaticDrain:
    """Decides when a member of a static group may stop.

    A node announces that it is closing by opening a connection to each peer, with a client id that the peer recognizes.
    It counts a peer toward the remaining quorum only after that peer has accepted the connection and reported that it
    votes. If two nodes close at the same moment, at least one of them therefore knows about the other, so they cannot
    both assume that the other will keep running.
    """

    def __init__(self, env: Env, connector: Connector) -> None:
        self._env = env
        self._connector = connector
        self._notified_at = env.clock()
        self._work = RemainingWork(env.clock())
        self._announcing: dict[str, asyncio.Task[None]] = {}
        self._announced: dict[str, _Announced] = {}

    def reason_to_stop(self, node: Node, *, closing: bool) -> str:
        """Return why the node may stop now, or an empty string. ``closing`` is false if another process takes over."""
        peers = _peers(node)
        quorum = len(node.voters()) // 2 + 1
        if not peers or len(peers) + 1 < quorum:
            return "no_quorum"
        for peer in peers:
            if peer not in self._announcing:
                self._announcing[peer] = self._env.spawn(self._announce(node, peer), "tenure-drain")
        working = _working_peers(node)
        announced = {peer: each for peer, each in self._announced.items() if each.link.is_open}
        if sum(peer in announced and announced[peer].votes for peer in working) >= quorum:
            return "quorum_remains"
        others_done = not working and all(peer in announced and announced[peer].replica_closing for peer in peers)
        now = self._env.clock()
        reason = self._work.reason_to_stop(node.server.table, now, all_done=closing and others_done)
        if closing and not reason and now - self._notified_at >= NOTIFY_EVERY_S:
            self._notified_at = now
            node.server.notify_draining()
            # A peer notifies its own clients when it gets this.
            for each in announced.values():
                each.link.send(Op.PING)
        return reason

    async def _announce(self, node: Node, peer: str) -> None:
        """Keep a connection open to the peer, reconnecting if it restarts."""
        hello = Hello("replica", node.address, _announcement_id(node.net.own_hello()))
        link = None
        try:
            while True:
                try:
                    if link is None or not link.is_open:
                        link = await DirectLink.open(self._env, self._connector, peer, hello)
                    status = replica_status(await link.call(RESPONSE_TIMEOUT_S, Op.STATUS))
                    self._announced[peer] = _Announced(link, status.member, status.report.closing)
                except (*LINK_ERRORS, ValueError) as error:
                    logger.debug("node.announce_failed node=%s peer=%s reason=%s", node.address, peer, error)
                await sleep(self._env, RETRY_S)
        finally:
            if link is not None:
                link.close("this node is stopping")

    def close(self) -> None:
        """Call this after the node has stopped, because a peer could otherwise count on it for its quorum again."""
        for task in self._announcing.values():
            task.cancel()
        for announced in self._announced.values():
            announced.link.close("this node is stopping")
