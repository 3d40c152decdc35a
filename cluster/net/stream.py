"""The base class for socket connections. It limits the output buffer, and calls its close callback exactly once."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from tenure.cluster.net.tls import TlsSession
from tenure.cluster.platform.ports import Env
from tenure.runtime import logs

logger = logs.Logger(__name__)

LINGER_S: Final = 1.0
# How long a stopping node waits for its sockets to close.
CLOSE_TIMEOUT_S: Final = 3.0


class OpenSockets:
    """Tracks the open sockets, so that shutdown can wait for them before closing the event loop."""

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

    async def wait_closed(self) -> None:
        """Wait until all sockets are closed, for at most ``CLOSE_TIMEOUT_S``."""
        try:
            await asyncio.wait_for(self._empty.wait(), CLOSE_TIMEOUT_S)
        except asyncio.TimeoutError:
            logger.warning("net.close_timeout count=%d within_s=%g", len(self), CLOSE_TIMEOUT_S)


class Stream(asyncio.Protocol):
    """An asyncio protocol with a bounded output buffer, which records why its connection was closed.

    Attributes:
        heard_at: the value of ``env.clock()`` when data was last received.
        plain_socket: the transport's socket, or None if TLS is in use.
        reason: why the stream was closed, or None while it is open. Nothing is delivered or written once it is set.
    """

    def __init__(self, env: Env, buffer_max: int, open_sockets: OpenSockets | None = None) -> None:
        self.env = env
        self.heard_at = env.clock()
        self.reason: str | None = None
        self.transport: Any = None
        self._buffer_max = buffer_max
        self._open_sockets = open_sockets

    def attach(self, transport: Any) -> None:
        """Start using ``transport``, and set its output buffer limit."""
        self.transport = transport
        self.plain_socket = transport.get_extra_info("socket")
        # The transport calls pause_writing when more than this is queued.
        self.transport.set_write_buffer_limits(high=self._buffer_max)

    def connection_made(self, transport: Any) -> None:
        if self._open_sockets is not None:
            self._open_sockets.add(transport)
        self.attach(transport)

    def hand_over(self, successor: Stream) -> None:
        """Make ``successor`` the protocol of this socket. This stream then receives no more callbacks."""
        transport, self.transport = self.transport, None
        self.reason = "handed over"
        successor._open_sockets = self._open_sockets
        transport.set_protocol(successor)
        successor.attach(transport)

    def pause_writing(self) -> None:
        reason = f"more than {self._buffer_max} bytes are waiting to be sent: the other side is not reading"
        self.close(reason, abort=True)

    def resume_writing(self) -> None:
        """Do nothing, because ``pause_writing`` has already closed the stream."""

    def secured(self, session: TlsSession) -> None:
        """Called when the TLS handshake has completed."""

    def insecure(self, reason: str, *, plain: bool) -> None:
        """Called when TLS has failed. ``plain`` is true if the other side does not use TLS."""
        del plain
        self.close(f"TLS: {reason}", abort=True)

    def close(self, reason: str = "", *, abort: bool = False) -> None:
        """Close the socket. Unless ``abort`` is true, buffered data is flushed for up to ``LINGER_S`` seconds."""
        if self.reason is not None:
            return
        self.reason = reason or "closed by this side"
        # Defer the callback, so that it does not run inside the owner's own call to close.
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
        """Called once after either side has closed the stream. The socket itself may stay open a little longer."""
