"""One connection to one node: numbered frames go out, replies and pushes come in.

The client reads the clock before it writes a frame. A lease's deadline counts from the time of the frame that the reply names. So that
time may be too early, which is safe, and never too late.
"""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, Final, Protocol

from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import MalformedReplyError
from tenure.cluster.platform.ports import Connection, Env, Welcome
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import REPLY_MAX_BYTES
from tenure.core.runtime.env import is_closed_loop

SENT_LOG_STEP_S: Final = 0.001
SENT_LOG_MAX: Final = 4096
# How much the node may have left to read. A reply to a frame shows that the node has read all frames before it.
UNREAD_MAX_BYTES: Final = 4 << 20
# A reply that takes longer than this is left to the I/O thread, which watches the connection and the request's time.
ASK_WITHIN_MS: Final = 100
# More requests at once, and longer ones, go through the dispatcher, which limits what the node has left to read.
ASKED_MAX: Final = 1000
ASKED_MAX_BYTES: Final = 512
# Requests of callers' own threads have numbers of their own, above all others.
ASKED_FROM: Final = 1 << 40
_PING = (int(Op.PING),)
_asked_numbers: Final = itertools.count(ASKED_FROM)


def checked_reply(reply: Any) -> list[Any]:
    """Raises MalformedReplyError unless this is a list that begins with a status."""
    if type(reply) is not list or not reply or type(reply[0]) is not int:
        raise MalformedReplyError("not an answer")
    return reply


class ConnectionOwner(Protocol):
    def replied(self, connection: NodeConnection, request: Request, reply: list[Any], base: float) -> None:
        """``base``: when the frame was sent from which the reply's times count, by the env's clock."""

    def pushed(self, connection: NodeConnection, push: list[Any]) -> None: ...
    def connection_closed(self, connection: NodeConnection, reason: str) -> None: ...
    def chunk_done(self) -> None:
        """All replies of one read were handed over."""


class SentLog:
    """When frames were sent, by request number, in bounded memory.

    Invariant: ``at(rid)`` is never later than the time at which ``rid`` was sent. Frames within a millisecond share the time of the
    first one. When the log is full, its older half keeps every other entry; a dropped entry reads as the one before it.
    """

    __slots__ = ("_rids", "_times")

    def __init__(self) -> None:
        self._rids: list[int] = []
        self._times: list[float] = []

    def __len__(self) -> int:
        return len(self._rids)

    def note(self, rid: int, now: float, *, exactly: bool = False) -> None:
        times = self._times
        if times and not exactly and now - times[-1] < SENT_LOG_STEP_S:
            return
        self._rids.append(rid)
        times.append(now)
        if len(times) > SENT_LOG_MAX:
            half = len(times) // 2
            self._rids[:half] = self._rids[:half:2]
            times[:half] = times[:half:2]

    def at(self, rid: int) -> float | None:
        index = bisect_right(self._rids, rid) - 1
        return self._times[index] if index >= 0 else None


class NodeConnection:
    """Takes over an open connection. ``address`` is where the client connected, ``node_id`` the node's own id."""

    def __init__(self, env: Env, stream: Connection, welcome: Welcome, address: str, owner: ConnectionOwner) -> None:
        self._env = env
        self._owner = owner
        self._stream = stream
        self._tail = b""
        self._out: list[bytes] = []
        # How often the I/O thread came for callers' frames, and that number when it was last woken for them.
        self._flushes, self._woken_after = 0, -1
        self._sent = SentLog()
        self._next_rid = 1
        self._closed = False
        self._sent_bytes = 0
        self._read_bytes = 0
        self._pings: dict[int, int] = {}
        self.address = address
        self.node_id = welcome.node_id
        # Who expects a reply soon, and whose reply may take long by design.
        self.waiting: dict[int, Request | None] = {}
        self._patient: dict[int, Request | None] = {}
        self.heard_at = env.clock()
        self.round_trip_s = 0.0
        stream.on_closed = self._on_closed
        stream.on_data = self.received

    def ask(self, request: Request, operation: Sequence[Any], epoch: int, now: float, *, wait: bool) -> bytes | None:
        """Send a request, on its caller's thread if nobody else uses the connection, and maybe ``wait`` for the reply there.

        Returns:
            The reply's payload. Empty: the I/O thread will read it. None: it is too much, and nothing was sent.
        """
        waiting = self.waiting
        rid = request.rid = next(_asked_numbers)
        request.sent_at = now
        request.asked_among = waiting
        data = frame(pack((rid, epoch, operation)))
        if len(data) > ASKED_MAX_BYTES or len(waiting) > ASKED_MAX:
            return None
        payload = self._stream.ask(waiting, rid, request, data, ASK_WITHIN_MS if wait and not self._pings else 0)
        if payload is None:
            self.send_soon(request, data)
        return payload or b""

    def send_soon(self, request: Request, data: bytes) -> None:
        """Leave a frame to the I/O thread, which writes those of all callers together. It is woken as in ``Dispatcher.post``."""
        # No signal comes between these two lines, so nobody waits for a frame that is never sent.
        request.asked_among[request.rid] = request
        self._out.append(data)
        flushes = self._flushes
        if self._woken_after != flushes:
            try:
                self._env.call_from_thread(self._flush_for_callers)
            except RuntimeError as error:
                if not is_closed_loop(error):
                    raise
                return  # That thread has ended, which the caller finds out by itself.
            self._woken_after = flushes

    def _flush_for_callers(self) -> None:
        self._flushes += 1
        self.flush()

    def send(self, request: Request, operation: Sequence[Any], epoch: int, now: float) -> None:
        """Queue one request. ``flush`` writes it. ``now`` must be read from the clock before this call."""
        rid = self._next_rid
        self._next_rid = rid + 1
        data = frame(pack((rid, epoch, operation)))
        self._out.append(data)
        self._sent_bytes += len(data)
        self._sent.note(rid, now)
        self._group_of(request)[rid] = request
        request.rid = rid
        request.sent_at = now
        request.sent_bytes = self._sent_bytes

    @property
    def full(self) -> bool:
        """Whether the node has too much left to read. With even more, it would close the connection."""
        return self._sent_bytes - self._read_bytes > UNREAD_MAX_BYTES

    @property
    def pinged(self) -> bool:
        """Whether the answer to a ping is due."""
        return bool(self._pings)

    def ask_how_far(self, epoch: int) -> None:
        """Find out how much the node has read. Its next reply may take long."""
        if not self._pings:
            self.ping(epoch)

    def ping(self, epoch: int) -> None:
        now = self._env.clock()
        rid = self._next_rid
        self._next_rid = rid + 1
        self._out.append(frame(pack((rid, epoch, _PING))))
        self._pings[rid] = self._sent_bytes
        # The grant of a waiting acquisition often counts from a ping, so the log keeps the exact time.
        self._sent.note(rid, now, exactly=True)
        self.flush()

    def flush(self) -> None:
        if self._out:
            # Callers' threads may append meanwhile.
            frames = self._out[:]
            del self._out[: len(frames)]
            if not self._closed:
                self._stream.write(b"".join(frames))

    def forget(self, request: Request) -> None:
        """The request's reply is not wanted any more."""
        group = self._group_of(request)
        if group.get(request.rid) is request:
            group[request.rid] = None

    def _group_of(self, request: Request) -> dict[int, Request | None]:
        return self._patient if request.waits else self.waiting

    def close(self, reason: str) -> list[Request]:
        """Stop using this connection at once. Returns the requests that wait for a reply, the oldest first."""
        self._closed = True
        found = []
        for group in (self.waiting, self._patient):
            # One by one, since a caller's thread may take its own request out, or add one. ``Dispatcher.take_over`` finds that.
            found += [group.pop(rid, None) for rid in list(group)]
        self.waiting = {}
        requests = [request for request in found if request is not None]
        requests.sort(key=lambda request: (request.sent_at, request.rid))
        self._out.clear()
        self._stream.close(reason)
        return requests

    def _on_closed(self, reason: str) -> None:
        if not self._closed:
            self._owner.connection_closed(self, reason)

    def received(self, data: bytes) -> None:
        if self._closed:
            return
        self.heard_at = self._env.clock()
        buffer = self._tail + data if self._tail else data
        size = len(buffer)
        start = 0
        try:
            while size - start >= 4:
                body = start + 4
                end = body + int.from_bytes(buffer[start:body], "big")
                if end - body > REPLY_MAX_BYTES:
                    raise ValueError(f"a frame of {end - body} bytes")
                if end > size:
                    break
                start = end
                self._take(unpack(buffer[body:end]))
                if self._closed:
                    return
        except ValueError as error:
            self._owner.connection_closed(self, f"protocol error: {error}")
            return
        self._tail = buffer[start:] if start < size else b""
        self._owner.chunk_done()

    def _take(self, message: Any) -> None:
        """Handle one frame. Raises ValueError if it is malformed."""
        if type(message) is not list or not 2 <= len(message) <= 3 or type(message[0]) is not int:
            raise ValueError("not a reply")
        rid, reply = message[0], checked_reply(message[1])
        if rid == 0:
            self._owner.pushed(self, reply)
            return
        if rid in self._pings:
            self._answered_ping(rid)
            return
        group = self.waiting if rid in self.waiting else self._patient
        if rid not in group:
            raise ValueError(f"a reply to request {rid}, which waits for none")
        request = group.pop(rid)
        if request is not None:
            self._read_bytes = max(self._read_bytes, request.sent_bytes)
            base = request.sent_at
            if len(message) == 3:
                base = self._heard(message[2], rid, base)
            self._owner.replied(self, request, reply, base)

    def _answered_ping(self, rid: int) -> None:
        """Nodes answer pings at once and in order. A missing answer means that replies get lost on the way, and a grant may be among
        them. Then the client leaves this connection and repeats its requests on another one.
        """
        if rid != next(iter(self._pings)):
            raise ValueError("replies were lost on the way")
        self._read_bytes = max(self._read_bytes, self._pings.pop(rid))
        sent_at = self._sent.at(rid)
        if sent_at is not None:
            self.round_trip_s = self.heard_at - sent_at

    def _heard(self, heard: Any, rid: int, own: float) -> float:
        """When the frame was sent that the reply names. Never before the request itself, which the node read earlier."""
        if type(heard) is int and heard >= ASKED_FROM:
            # A request of a caller's thread, whose time is not in the log.
            return own
        if type(heard) is not int or not rid <= heard < self._next_rid:
            raise ValueError("a reply heard a frame that was not sent after its request")
        found = self._sent.at(heard) if heard != rid else None
        return own if found is None else max(own, found)
