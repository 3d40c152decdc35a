"""Renews a fake coordinator's sessions by direct calls, which is faster than its timers, requests and connection.

The in-memory node applies each renewal, and the session reads the node's reply, so no deadline is made up.
"""

from __future__ import annotations

import math
from functools import partial

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.renewal import RenewSessionRequest, Session
from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codec import pack, unpack
from tenure.core.lease_state import RENEW_AT


class DirectRenewals:
    """Use this on the I/O thread, while that has no other work."""

    def __init__(self, client: RaftBackend, node: LocalNode) -> None:
        self._client = client
        self._server = node.server

    def has_stray_lease(self) -> bool:
        """Return whether the node has a lease that the client does not hold. Only a poll might notice its expiry."""
        return self._server.table.lease_count != len(self._client.held.leases)

    def interval_s(self) -> float:
        """Return how often ``renew`` must be called, or infinity if it must not be called at all."""
        # During an outage, the renewals have to fail as usual.
        if not self._client.dispatcher.link.leading:
            return math.inf
        return min((_interval_s(each) for each in self._client.sessions.all() if each.renewing), default=math.inf)

    def renew(self, now: float, until: float) -> None:
        """Renew the sessions that are due by ``until``."""
        batcher = self._server.batcher
        for session in self._client.sessions.all():
            if session.renewing and session.renewed_at + _interval_s(session) <= until:
                # ``batcher.submit`` would leave a callback on the loop, and the clock cannot move while one is pending.
                operation = pack(RenewSessionRequest(session).operation(now))
                batcher.queue.add(operation, batcher._ticket(partial(_read_reply, session, now)))
        batcher.seal()


def _interval_s(session: Session) -> float:
    return session.lease_ms / 1000 * RENEW_AT


def _read_reply(session: Session, now: float, reply: bytes) -> None:
    session.renewed(unpack(reply), now)
