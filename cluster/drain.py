"""Keeps an embedded node running during shutdown while other processes still need it for a quorum.

When all processes of an embedded group are stopped together, the idle ones finish first. If they stopped their nodes
and broke the quorum, the busy ones could neither save the results of their work nor release their leases.

A node announces that it is closing by opening a client connection to each peer, with a client id that the peer
recognizes. It counts a peer toward the remaining quorum only after that peer has accepted the connection. If two nodes
close at the same moment, at least one of them therefore knows about the other, so they cannot both assume that the
other will keep running.

Workers must not start new work during a drain, because they may lose the quorum before they can save the result. The
draining node therefore notifies its own clients repeatedly, and pings its peers so that they notify theirs. The
notifications expire, so that workers resume by themselves however the drain ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.node import Node
from tenure.cluster.platform.ports import Connection, Env, Hello
from tenure.cluster.protocol.codec import frame, pack
from tenure.cluster.protocol.codes import CLOSING_NODE_PREFIX, Op
from tenure.core.errors import CoordinationError
from tenure.core.runtime import logs

logger = logs.Logger(__name__)

DRAIN_TIMEOUT_S: Final = 20.0
# How long to keep running after the last lease is released, because its worker may still be writing history.
IDLE_S: Final = 0.5
RETRY_S: Final = 0.2
# This is also the delay before the first notification, so that a rolling restart does not pause the workers.
NOTIFY_EVERY_S: Final = 0.25

_PING: Final = frame(pack((1, 0, (int(Op.PING),))))


def _announcement_id(hello: Hello) -> bytes:
    """Return the client id that announces this node's shutdown. It is different for each start of the node."""
    return CLOSING_NODE_PREFIX + bytes(hello.boot or b"")


class NodeDrain:
    """Decides when a closing embedded node may stop (see ``shutdown.Drain``). Use it on the node's event loop.

    Args:
        node: a function that returns the node running in this process, if any.
        stop: a function that stops the node.
        has_successor: for a node that several processes share, a function that returns whether another process is
            waiting to take over the node. In that case, the workers need not pause.
    """

    def __init__(
        self,
        env: Env,
        sockets: TcpConnector,
        timeout_s: float,
        node: Callable[[], Node | None],
        stop: Callable[[], object],
        *,
        has_successor: Callable[[], bool] | None = None,
    ) -> None:
        self.timeout_s = timeout_s
        self._env = env
        self._sockets = sockets
        self._node = node
        self._stop = stop
        self._has_successor = has_successor
        self._began: float | None = None
        self._leases_seen_at = self._notified_at = 0.0
        self._announcing: dict[str, asyncio.Task[None]] = {}
        self._announced: dict[str, Connection] = {}

    def finished(self) -> bool:
        node, now = self._node(), self._env.clock()
        if node is None or node.failure is not None or not self.timeout_s:
            return True
        if self._began is None or node.server.table.lease_count:
            self._leases_seen_at = now
        voters = node.voters()
        peers = {peer: hello for peer, hello in node.net.hellos().items() if peer in voters}
        for peer in peers.keys() - self._announcing.keys():
            self._announcing[peer] = self._env.spawn(self._announce(node, peer), "tenure-drain")
        working = [peer for peer in peers if not node.server.connections.has_client(_announcement_id(peers[peer]))]
        reason = self._reason_to_stop(node, len(voters) // 2 + 1, len(peers), working, now)
        if self._began is None:
            self._began = self._notified_at = now
            if reason:
                return True
            logger.info("node.draining node=%s timeout_s=%g", node.address, self.timeout_s)
        if reason:
            logger.info("node.drained node=%s after_ms=%d reason=%s", node.address, (now - self._began) * 1000, reason)
            return True
        if now - self._began >= self.timeout_s:
            logger.warning(
                "node.drain_timeout node=%s timeout_s=%g still_running=%s leases=%d",
                node.address,
                self.timeout_s,
                ",".join(sorted(working)) or "-",
                node.server.table.lease_count,
            )
            return True
        if now - self._notified_at >= NOTIFY_EVERY_S and not (self._has_successor and self._has_successor()):
            self._notified_at = now
            node.server.notify_draining()
            for connection in self._announced.values():
                connection.write(_PING)
        return False

    def _reason_to_stop(self, node: Node, quorum: int, connected: int, working: list[str], now: float) -> str:
        """Return why the node may stop now, or an empty string. ``working`` lists connected peers not yet closing."""
        staying = sum(peer in self._announced and self._announced[peer].reason is None for peer in working)
        if staying >= quorum:
            return "quorum_remains"
        if not connected or connected + 1 < quorum:
            return "no_quorum"
        # Processes without a node of their own may still be working. A worker renews its leases through a session.
        table = node.server.table
        if not working and self._has_successor is None and not (table.lease_count and table.session_count):
            return "all_closing"
        if now - self._leases_seen_at >= IDLE_S:
            return "no_leases"
        return ""

    async def _announce(self, node: Node, peer: str) -> None:
        """Keep a connection open to the peer, reconnecting if it restarts."""
        hello = Hello("client", node.address, _announcement_id(node.net.own_hello()))
        while True:
            if peer not in self._announced or self._announced[peer].reason is not None:
                try:
                    connection, _ = await self._sockets.open(self._env, peer, hello)
                except (OSError, asyncio.TimeoutError, CoordinationError) as error:
                    logger.debug("node.announce_failed node=%s peer=%s reason=%s", node.address, peer, error)
                else:
                    connection.on_closed = lambda reason: None
                    connection.on_data = lambda data: None
                    self._announced[peer] = connection
            await asyncio.sleep(RETRY_S)

    def close(self) -> None:
        """Stop the node before closing the connections that announce its shutdown.

        Otherwise a peer could count on this node for its quorum again.
        """
        try:
            self._stop()
        finally:
            for task in self._announcing.values():
                task.cancel()
            for connection in self._announced.values():
                connection.close("this node is stopping")
