"""Keeps a node running during shutdown, until its vote is handed over or other processes no longer need it.

When all processes of an embedded group are stopped together, the idle ones finish first. If they stopped their nodes
and broke the quorum, the busy ones could neither save the results of their work nor release their leases.

A node announces that it is closing by opening a connection to each peer, with a client id that the peer recognizes. It
counts a peer toward the remaining quorum only after that peer has accepted the connection and reported that it votes.
If two nodes close at the same moment, at least one of them therefore knows about the other, so they cannot both assume
that the other will keep running.

Workers must not start new work during a drain, because they may lose the quorum before they can save the result. The
draining node therefore notifies its own clients repeatedly, and pings its peers so that they notify theirs. The
notifications expire, so that workers resume by themselves however the drain ends.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

from tenure.cluster.client.link.direct import LINK_ERRORS, DirectLink, replica_status
from tenure.cluster.group.messages import GroupView
from tenure.cluster.platform.ports import Hello
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.protocol.codes import CLOSING_NODE_PREFIX, Op
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.replica import Replica
from tenure.cluster.replica.tracker import ReplicaConnector
from tenure.core.runtime import logs

logger = logs.Logger(__name__)

DRAIN_TIMEOUT_S: Final = 20.0
# How long to keep running after the last lease is released, because its worker may still be writing history.
IDLE_S: Final = 0.5
RETRY_S: Final = 0.2
CONNECT_S: Final = 2.0
RESPONSE_TIMEOUT_S: Final = 2.0
# This is also the delay before the first notification, so that a rolling restart does not pause the workers.
NOTIFY_EVERY_S: Final = 0.25


def _announcement_id(hello: Hello) -> bytes:
    """Return the client id that announces this node's shutdown. It is different for each start of the node."""
    return CLOSING_NODE_PREFIX + bytes(hello.boot or b"")


@dataclass(frozen=True, slots=True)
class _Announced:
    """A peer that knows of this node's shutdown, and what it last said about itself."""

    link: DirectLink
    votes: bool
    replica_closing: bool


class NodeDrain:
    """Decides when the node of a closing process may stop. Use it on the node's event loop."""

    def __init__(self, replica: Replica, timeout_s: float) -> None:
        self._replica = replica
        self._env = replica.env
        self._timeout_s = timeout_s
        self._led_at = self._env.clock()
        self._began: float | None = None
        self._leases_seen_at = self._notified_at = 0.0
        self._worker_seen_at = float("-inf")
        self._view: GroupView | None = None
        self._announcing: dict[str, asyncio.Task[None]] = {}
        self._announced: dict[str, _Announced] = {}

    def begin(self) -> None:
        """Tell the leader if this process is the replica's last, so that the vote moves while the work finishes."""
        replica = self._replica
        # The successor of an ephemeral node starts without its data.
        closing = replica.config.ephemeral or not replica.processes.has_successor()
        if closing != (replica.closing_since is not None):
            replica.closing_since = self._env.clock() if closing else None
            replica.on_change()

    def finished(self) -> bool:
        """Return whether the node may stop. Poll this once the process has finished its own work."""
        self.begin()
        replica, now = self._replica, self._env.clock()
        node = replica.node
        if node is None or replica.failure is not None or not self._timeout_s:
            return True
        if self._began is None or node.server.table.lease_count:
            self._leases_seen_at = now
        if node.server.table.lease_count and node.server.table.session_count:
            self._worker_seen_at = now
        voters = node.voters()
        peers = {peer: hello for peer, hello in node.net.hellos().items() if peer in voters}
        for peer in peers.keys() - self._announcing.keys():
            self._announcing[peer] = self._env.spawn(self._announce(node, peer), "tenure-drain")
        working = [peer for peer in peers if not node.server.connections.has_client(_announcement_id(peers[peer]))]
        if replica.view is not None:
            self._view = replica.view
            self._led_at = now
        reason = self._reason_to_stop(node, len(voters) // 2 + 1, list(peers), working, now)
        if self._began is None:
            self._began = self._notified_at = now
            if reason:
                return True
            logger.info("node.draining node=%s timeout_s=%g", node.address, self._timeout_s)
        if reason:
            logger.info("node.drained node=%s after_ms=%d reason=%s", node.address, (now - self._began) * 1000, reason)
            return True
        if now - self._began >= self._timeout_s:
            logger.warning(
                "node.drain_timeout node=%s timeout_s=%g still_running=%s leases=%d",
                node.address,
                self._timeout_s,
                ",".join(sorted(working)) or "-",
                node.server.table.lease_count,
            )
            return True
        if now - self._notified_at >= NOTIFY_EVERY_S and replica.closing_since is not None and not self._hands_over():
            self._notified_at = now
            node.server.notify_draining()
            for announced in self._announced.values():
                announced.link.send(Op.PING)
        return False

    def _hands_over(self) -> bool:
        """Return whether the leader is moving this replica's vote, or has yet to say that it cannot."""
        replica = self._replica
        managed = replica.closing_since is not None and replica.meta.voters > 0
        return managed and (self._view is None or self._view.handing_over)

    def _reason_to_stop(self, node: Node, quorum: int, peers: list[str], working: list[str], now: float) -> str:
        """Return why the node may stop now, or an empty string. ``working`` lists the peers that are not closing."""
        replica = self._replica
        if replica.is_passive or not replica.meta.joined:
            return "not_voting"
        closing = replica.closing_since is not None
        others_stay = closing and replica.meta.voters > 0 and self._others_stay(peers)
        if not peers or len(peers) + 1 < quorum:
            # Connections take a moment: to a voter that was just added, or from a process that just took over the node.
            is_needed = others_stay or self._hands_over()
            return "" if is_needed and now - self._led_at < CONNECT_S else "no_quorum"
        if self._hands_over():
            return ""
        announced = {peer: each for peer, each in self._announced.items() if each.link.is_open}
        if sum(peer in announced and announced[peer].votes for peer in working) >= quorum:
            return "quorum_remains"
        if others_stay:
            # The other replicas would be left without a quorum, so wait for a spare.
            return ""
        # Processes without a node of their own may still be working. A worker renews its leases through a session.
        others_closing = not working and all(peer in announced and announced[peer].replica_closing for peer in peers)
        if closing and others_closing and now - self._worker_seen_at >= IDLE_S:
            return "all_closing"
        return "no_leases" if now - self._leases_seen_at >= IDLE_S else ""

    def _others_stay(self, peers: list[str]) -> bool:
        """Return whether another replica keeps running.

        The leader's count includes the spares, but misses every replica whose offer has lapsed during a pause.
        """
        if self._view is not None and self._view.staying:
            return True
        return any(peer in self._announced and not self._announced[peer].replica_closing for peer in peers)

    async def _announce(self, node: Node, peer: str) -> None:
        """Keep a connection open to the peer, reconnecting if it restarts."""
        hello = Hello("replica", node.address, _announcement_id(node.net.own_hello()))
        connector, link = ReplicaConnector(self._replica), None
        try:
            while True:
                try:
                    if link is None or not link.is_open:
                        link = await DirectLink.open(self._env, connector, peer, hello)
                    status = replica_status(await link.call(RESPONSE_TIMEOUT_S, Op.STATUS))
                    self._announced[peer] = _Announced(link, status.member, status.report.closing)
                except (*LINK_ERRORS, ValueError) as error:
                    logger.debug("node.announce_failed node=%s peer=%s reason=%s", node.address, peer, error)
                await sleep(self._env, RETRY_S)
        finally:
            if link is not None:
                link.close("this node is stopping")

    def close(self) -> None:
        """Stop the node before closing the connections that announce its shutdown.

        Otherwise a peer could count on this node for its quorum again.
        """
        try:
            self._replica.close()
        finally:
            for task in self._announcing.values():
                task.cancel()
            for announced in self._announced.values():
                announced.link.close("this node is stopping")
