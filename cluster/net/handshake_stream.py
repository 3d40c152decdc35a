"""A socket during its handshake: frames with hard limits, and refusals that tell the other side why."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any, Final

from tenure.cluster.net.handshake import AcceptorHandshake, DialerHandshake, Refused
from tenure.cluster.net.stream import OpenSockets, Stream
from tenure.cluster.net.tls import Credentials, TlsFailure, TlsSession
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.protocol.codec import frame
from tenure.cluster.protocol.limits import HANDSHAKE_MAX_BYTES, TLS_HANDSHAKE_MAX_BYTES
from tenure.core.runtime.address import Address

_PREFIX: Final = 4
# The first bytes of TLS, read as the length of a frame. It is far above every limit.
_TLS_HELLO: Final = 0x1603
_numbers: Final = itertools.count(1)


def session_to(address: Address, tls: Credentials | None) -> TlsSession | None:
    """Return the TLS session for a connection to ``address``. A Unix socket needs none, since it does not leave the machine."""
    return None if tls is None or address.is_unix else tls.dialing(address.host)


class HandshakeStream(Stream):
    """A connection whose handshake is not complete.

    It calls one of the first two callbacks, once:

    - ``on_done(pending, rest)``: the handshake is complete. ``rest`` is data that followed it. The callback must take over the socket.
    - ``on_failed(pending, refused)``: the connection ended. ``refused`` is None if no side refused the other (see ``reason``).
    - ``on_claim(pending)``: the other side has named itself, and has not proven it yet.

    Attributes:
        protocol: the reader of the socket: this stream, or TLS around it.
        number: increases with the time at which this side sent its nonce; 0 before that. The process that answers the nonce was alive after
            that time. So a later process of a peer never has a lower number than an earlier one.
    """

    def __init__(
        self,
        env: Env,
        handshake: AcceptorHandshake | DialerHandshake,
        on_done: Callable[[HandshakeStream, bytes], None],
        on_failed: Callable[[HandshakeStream, Refused | None], None],
        on_claim: Callable[[HandshakeStream], None] | None = None,
        open_sockets: OpenSockets | None = None,
        tls: TlsSession | None = None,
    ) -> None:
        """``tls``: the TLS session around this connection, if any."""
        super().__init__(env, 2 * HANDSHAKE_MAX_BYTES, open_sockets)
        self.protocol: asyncio.Protocol = self if tls is None else TlsLayer(tls, self)
        self.handshake = handshake
        self.refused: Refused | None = None
        self.number = 0
        self.connected = False
        self._on_done = on_done
        self._on_failed = on_failed
        self._on_claim = on_claim
        self._received = bytearray()
        self._budget = HANDSHAKE_MAX_BYTES

    @property
    def other(self) -> Hello | None:
        """What the other side has said about itself so far."""
        return self.handshake.other

    def connection_made(self, transport: Any) -> None:
        if self.reason is not None:
            # The attempt was cancelled while it was connecting. Its transport must not cause any callback.
            transport.abort()
            return
        super().connection_made(transport)
        self.connected = True
        if isinstance(self.handshake, DialerHandshake):
            self._send(self.handshake.start())

    def secured(self, session: TlsSession) -> None:
        self.handshake.channel = session

    def insecure(self, reason: str, *, plain: bool) -> None:
        if self.reason is not None:
            return
        accepts = isinstance(self.handshake, AcceptorHandshake)
        who = self.handshake.own_id
        text = (
            f"node {who} requires TLS, and the other side speaks without it"
            if accepts and plain
            else f"{who}: {reason}"
        )
        self.refuse(Refused("tls", text, tell=accepts and plain))

    def data_received(self, data: bytes) -> None:
        if self.reason is not None:
            return
        self.heard_at = self.env.clock()
        self._received += data
        try:
            self._take_frames()
        except Refused as refused:
            self.refuse(refused)

    def _take_frames(self) -> None:
        while len(self._received) >= _PREFIX:
            size = int.from_bytes(self._received[:_PREFIX], "big")
            if size >> 16 == _TLS_HELLO and self.handshake.channel is None:
                raise Refused("tls", f"the caller speaks TLS, and {self.handshake.own_id} has none")
            if _PREFIX + size > self._budget:
                raise Refused("protocol", f"a frame of {size} bytes before the handshake is over")
            if len(self._received) < _PREFIX + size:
                return
            payload = bytes(self._received[_PREFIX : _PREFIX + size])
            del self._received[: _PREFIX + size]
            self._budget -= _PREFIX + size
            answer = self.handshake.receive(payload)
            if answer is not None:
                self._send(answer)
            if self._on_claim is not None and self.other is not None:
                self._on_claim(self)
                self._on_claim = None
            if self.handshake.done:
                self._on_done(self, bytes(self._received))
                return

    def _send(self, payload: bytes) -> None:
        self.number = self.number or next(_numbers)
        self.transport.write(frame(payload))

    def refuse(self, refused: Refused) -> None:
        """Close, and tell the other side why, unless it refused first or no longer reads handshake frames."""
        if self.reason is not None:
            return
        self.refused = refused
        if refused.farewell is not None and self.transport is not None and not self.handshake.spoke_last:
            self._send(refused.farewell)
        self.close(refused.text)

    def ended(self, reason: str) -> None:
        self._on_failed(self, self.refused)


class TlsLayer(asyncio.Protocol):
    """TLS between a socket and its stream: a protocol for the socket, and a transport for the stream. Data that is written before TLS is
    established waits until it is.

    asyncio has its own TLS, which cannot replace this. A node must be able to close a connection during its TLS handshake. It must answer a
    caller without TLS in plain frames. And asyncio, uvloop and the simulation must behave the same.
    """

    def __init__(self, session: TlsSession, inner: Stream) -> None:
        self._session = session
        self._inner = inner
        self._raw: Any = None
        self._kept: list[bytes] = []
        self._budget = TLS_HANDSHAKE_MAX_BYTES
        self._plain = False
        self._over = False

    # The protocol of the socket.

    def connection_made(self, transport: Any) -> None:
        self._raw = transport
        self._inner.connection_made(self)
        if self._over:
            return  # It was cancelled while it was connecting.
        try:
            self._session.begin()
        except TlsFailure as failure:
            self._failed(failure)
        self._flush()

    def data_received(self, data: bytes) -> None:
        if self._over:
            return
        session, was_done = self._session, self._session.done
        if not was_done:
            self._budget -= len(data)
            if self._budget < 0:
                self._failed(TlsFailure(f"more than {TLS_HANDSHAKE_MAX_BYTES} bytes before TLS is established"))
                return
        try:
            clear = session.receive(data)
        except TlsFailure as failure:
            # Send the alert that tells the other side, if there is one.
            self._flush()
            self._failed(failure)
            return
        if session.done and not was_done:
            self._inner.secured(session)
            for kept in self._kept:
                session.send(kept)
            self._kept.clear()
        self._flush()
        if clear:
            self._inner.data_received(clear)

    def _failed(self, failure: TlsFailure) -> None:
        self._over = True
        # A dialer never answers in plain: an attacker in between could have removed TLS.
        self._plain = failure.plain and not self._session.dials
        self._kept.clear()
        self._inner.insecure(str(failure), plain=failure.plain)

    def eof_received(self) -> None:
        """Do nothing: the transport then closes itself."""

    def connection_lost(self, exc: Exception | None) -> None:
        self._over = True
        self._inner.connection_lost(exc)

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    # The transport of the stream.

    def write(self, data: bytes) -> None:
        if self._plain:
            self._raw.write(data)
        elif self._over:
            return
        elif self._session.done:
            self._session.send(data)
            self._flush()
        else:
            self._kept.append(data)

    def _flush(self) -> None:
        data = self._session.outgoing()
        if data:
            self._raw.write(data)

    def set_protocol(self, protocol: Stream) -> None:
        self._inner = protocol

    def set_write_buffer_limits(self, high: int) -> None:
        self._raw.set_write_buffer_limits(high=high)

    def get_write_buffer_size(self) -> int:
        size: int = self._raw.get_write_buffer_size()
        return size + sum(map(len, self._kept))

    def get_extra_info(self, name: str) -> None:
        """Show no socket: nothing may be written past TLS."""

    def is_closing(self) -> bool:
        closing: bool = self._raw.is_closing()
        return closing

    def close(self) -> None:
        if not self._over:
            self._over = True
            self._session.end()
            self._flush()
        self._raw.close()

    def abort(self) -> None:
        self._over = True
        self._raw.abort()
