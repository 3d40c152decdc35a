"""Limits the time that a node spends on connections that have not authenticated yet.

Raft runs on the same event loop, and a TLS handshake takes milliseconds. A burst of them would delay the heartbeats for
longer than the election timeout, and anybody who can connect can send one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from tenure.cluster.net.handshake_stream import HandshakeStream
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.limits import UNAUTHENTICATED_MAX_BYTES

# After this much work, handshakes pause for as long as they have worked.
SLICE_S: Final = 0.002
# A step that seems to have taken longer than this was probably interrupted by a pause of the whole process.
PAUSE_MAX_S: Final = 0.1


class _Queue:
    """The waiting steps of one remote host.

    Handshakes that have begun go first, so that the work on them is not wasted. The newest goes before older ones,
    because a dialer that has waited behind a flood would give up before its handshake is complete.
    """

    def __init__(self) -> None:
        self.begun: dict[PacedProtocol, None] = {}
        self.new: dict[PacedProtocol, None] = {}

    def __bool__(self) -> bool:
        return bool(self.begun or self.new)

    def pop(self) -> PacedProtocol:
        protocol, _ = (self.begun or self.new).popitem()
        return protocol


class HandshakePacer:
    """Gives handshakes at most half of the time, in short slices. A step is the handling of one connection's data.

    Remote hosts are served in rotation, so a flood from one of them delays another's step by only one of its own.
    """

    def __init__(self, env: Env) -> None:
        self._env = env
        self._queues: dict[str, _Queue] = {}
        self._worked_s = 0.0

    def submit(self, protocol: PacedProtocol) -> None:
        """Run the protocol's next step now, or after the current pause."""
        if self._worked_s < SLICE_S:
            self._run(protocol)
        else:
            queue = self._queues.setdefault(protocol.host, _Queue())
            (queue.begun if protocol.has_begun else queue.new)[protocol] = None

    def cancel(self, protocol: PacedProtocol) -> None:
        if (queue := self._queues.get(protocol.host)) is not None:
            queue.begun.pop(protocol, None)
            queue.new.pop(protocol, None)
            if not queue:
                del self._queues[protocol.host]

    def _run(self, protocol: PacedProtocol) -> None:
        began = self._env.clock()
        protocol.step()
        self._worked_s += self._env.clock() - began
        if self._worked_s >= SLICE_S:
            self._env.call_later(min(self._worked_s, PAUSE_MAX_S), self._resume)

    def _resume(self) -> None:
        self._worked_s = 0.0
        while self._queues and self._worked_s < SLICE_S:
            host = next(iter(self._queues))
            queue = self._queues.pop(host)
            protocol = queue.pop()
            if queue:
                self._queues[host] = queue
            self._run(protocol)


class PacedProtocol(asyncio.Protocol):
    """The protocol of an accepted socket until the other side has authenticated. It holds data back for the pacer.

    Attributes:
        has_begun: at least one step has run.
    """

    def __init__(
        self, pacer: HandshakePacer, stream: HandshakeStream, on_connected: Callable[[HandshakeStream], None]
    ) -> None:
        self._pacer = pacer
        self._stream = stream
        self._inner = stream.protocol()
        self._on_connected = on_connected
        self._transport: Any = None
        self._unhandled: list[bytes] = []
        self._received_bytes = 0
        self._has_ended = False
        self.has_begun = False

    @property
    def host(self) -> str:
        return self._stream.remote_host

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._inner.connection_made(transport)
        self._on_connected(self._stream)

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        if self._received_bytes > UNAUTHENTICATED_MAX_BYTES:
            self._stream.close(f"more than {UNAUTHENTICATED_MAX_BYTES} bytes before authentication", abort=True)
            return
        self._unhandled.append(data)
        if len(self._unhandled) == 1:
            self._pacer.submit(self)
        else:
            # Otherwise, a dialer that sends one byte at a time would cause work in every iteration of the loop.
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        """Stay open for unhandled data, which may say why the dialer left, unless it would only begin TLS."""
        self._has_ended = True
        return bool(self._unhandled) and (self.has_begun or self._inner is self._stream)

    def step(self) -> None:
        unhandled, self._unhandled = self._unhandled, []
        if self._transport.is_closing():
            return
        if len(unhandled) > 1:
            self._transport.resume_reading()
        self.has_begun = True
        self._inner.data_received(b"".join(unhandled))
        if self._stream.handshake.sent_last_message and self._transport.get_protocol() is self:
            self._transport.set_protocol(self._inner)
        if self._has_ended:
            self._transport.close()

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._pacer.cancel(self)
        self._inner.connection_lost(exc)
