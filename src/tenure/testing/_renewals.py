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
    """The sessions that ``client`` renews at this moment. Use it on the I/O thread, while that has no other work.

    Attributes:
        interval_s: how often ``renew`` must be called, or infinity if it must not be called at all.
    """

    def __init__(self, client: RaftBackend, node: LocalNode) -> None:
        self._batcher = node.server.batcher
        sessions = [session for session in client.sessions.all() if session.renewing]
        self._operations = {session: pack(RenewSessionRequest(session).operation(0.0)) for session in sessions}
        self.interval_s = math.inf
        # During an outage, the renewals have to fail as usual.
        if sessions and client.dispatcher.link.leading:
            self.interval_s = min(session.lease_ms for session in sessions) / 1000 * RENEW_AT

    def renew(self, now: float) -> None:
        for session, operation in self._operations.items():
            self._batcher.queue.add(operation, self._batcher._ticket(partial(_read_reply, session, now)))
        self._batcher.seal()


def _read_reply(session: Session, now: float, reply: bytes) -> None:
    session.renewed(unpack(reply), now)
