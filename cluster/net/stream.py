"""The base of everything that reads a socket: bounded output, and one reason for its end, reported once."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from tenure.cluster.net.tls import TlsSession
from tenure.cluster.platform.ports import Env

logger = logging.getLogger(__name__)

LINGER_S: Final = 1.0
# A node that stops waits this long for its sockets to close.
EMPTIED_WITHIN_S: Final = 3.0


class OpenSockets:
    """The sockets that are still open. The event loop must not be closed before them."""

    def __init__(self) -> None:
        self._transports: set[object] = set()
        self._empty = asyncio.Event()
        self._empty.set()

    def __len__(self) -> int:
        return len(self._transports)

    def add(self, transport: object) -> None:
        self._transports.add(transport)
        self._empty.clear()

    def discard(self, transport: object) -> None:
        self._transports.discard(transport)
        if not self._transports:
            self._empty.set()

    async def emptied(self) -> None:
        """Wait until all are closed, for at most ``EMPTIED_WITHIN_S``."""
        try:
            await asyncio.wait_for(self._empty.wait(), EMPTIED_WITHIN_S)
        except asyncio.TimeoutError:
            logger.warning("net.sockets_left count=%d within_s=%g", len(self), EMPTIED_WITHIN_S)


class Stream(asyncio.Protocol):
    """A socket and its end.

    Attributes:
        heard_at: ``env.clock()`` at the last received data.
        plain_socket: the transport's socket, unless TLS is in between.
        reason: why it was closed; None while it is open. Nothing is delivered or written once it is set.
    """

    def __init__(self, env: Env, buffer_max: int, open_sockets: OpenSockets | None = None) -> None:
        self.env = env
        self.heard_at = env.clock()
        self.reason: str | None = None
        self.transport: Any = None
        self._buffer_max = buffer_max
        self._open_sockets = open_sockets

    def attach(self, transport: Any) -> None:
        """Become the protocol of this socket."""
        self.transport = transport
        self.plain_socket = transport.get_extra_info("socket")
        # The transport calls pause_writing when more than this is queued.
        self.transport.set_write_buffer_limits(high=self._buffer_max)

    def connection_made(self, transport: Any) -> None:
        if self._open_sockets is not None:
            self._open_sockets.add(transport)
        self.attach(transport)

    def hand_over(self, heir: Stream) -> None:
        """Make ``heir`` the protocol of this socket. This stream gets no more callbacks."""
        transport, self.transport = self.transport, None
        self.reason = "handed over"
        heir._open_sockets = self._open_sockets
        transport.set_protocol(heir)
        heir.attach(transport)

    def pause_writing(self) -> None:
        self.close(f"more than {self._buffer_max} bytes wait to be sent: the other side does not read", abort=True)

    def resume_writing(self) -> None:
        """Do nothing: ``pause_writing`` has closed the stream."""

    def secured(self, session: TlsSession) -> None:
        """TLS is established on this connection."""

    def insecure(self, reason: str, *, plain: bool) -> None:
        """TLS failed. ``plain``: the other side does not use it."""
        del plain
        self.close(f"TLS: {reason}", abort=True)

    def close(self, reason: str = "", *, abort: bool = False) -> None:
        """Close the socket. Unless ``abort``, data that waits is still sent, for at most ``LINGER_S``."""
        if self.reason is not None:
            return
        self.reason = reason or "closed by this side"
        # Later, so that the caller does not run into its own callback.
        self.env.call_soon(self.ended, self.reason)
        if self.transport is None:
            return
        if abort or not self.transport.get_write_buffer_size():
            self.transport.abort()
        else:
            self.transport.close()
            self.env.call_later(LINGER_S, self.transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._open_sockets is not None:
            self._open_sockets.discard(self.transport)
        if self.reason is None:
            self.reason = f"connection lost: {exc}" if exc is not None else "closed by the other side"
            self.ended(self.reason)

    def ended(self, reason: str) -> None:
        """Called once after either side has closed it. The socket itself may stay open a little longer."""
