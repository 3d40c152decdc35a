"""Limits the number of unauthenticated connections."""

from __future__ import annotations

from typing import Final

from tenure.cluster.net.handshake_stream import HandshakeStream
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.limits import HANDSHAKE_TIMEOUT_S, UNAUTHENTICATED_MAX
from tenure.runtime.env import Timer

# Long enough for the two round trips of a handshake on a local network.
GRACE_S: Final = 0.05
# Strangers must not take the file descriptors of an application that embeds the node.
DESCRIPTOR_SHARE: Final = 1 / 8


class PendingHandshakes:
    """Allows up to ``UNAUTHENTICATED_MAX`` concurrent handshakes, each for up to ``HANDSHAKE_TIMEOUT_S``.

    At the limit, a new connection closes the oldest one. A flood of idle connections therefore evicts its own
    connections, while a client that completes its handshake promptly still gets through.
    """

    def __init__(self, env: Env) -> None:
        self._env = env
        self._since: dict[HandshakeStream, float] = {}
        self._timer: Timer | None = None

    def __len__(self) -> int:
        return len(self._since)

    def enter(self, pending: HandshakeStream) -> None:
        self._since[pending] = self._env.clock()
        most = min(UNAUTHENTICATED_MAX, DESCRIPTOR_SHARE * self._env.descriptor_limit())
        if len(self._since) > most:
            oldest = next(iter(self._since))
            self.leave(oldest)
            oldest.close(f"more than {most:.0f} connections are unauthenticated", abort=True)
        if self._timer is None:
            self._timer = self._env.call_later(HANDSHAKE_TIMEOUT_S, self._sweep)

    def make_room(self) -> bool:
        """Close the oldest handshake to free its file descriptor. Returns False if none is older than ``GRACE_S``."""
        oldest = next(iter(self._since), None)
        if oldest is None or self._env.clock() - self._since[oldest] < GRACE_S:
            return False
        self.leave(oldest)
        oldest.close("the node is low on file descriptors, and this connection is unauthenticated", abort=True)
        return True

    def leave(self, pending: HandshakeStream) -> None:
        self._since.pop(pending, None)

    def _sweep(self) -> None:
        self._timer = None
        limit = self._env.clock() - HANDSHAKE_TIMEOUT_S
        for pending, since in list(self._since.items()):
            if since > limit:
                self._timer = self._env.call_later(since - limit, self._sweep)
                return
            self.leave(pending)
            pending.close(f"no handshake within {HANDSHAKE_TIMEOUT_S:g} s")

    def close(self, reason: str) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for pending in list(self._since):
            self.leave(pending)
            pending.close(reason)
