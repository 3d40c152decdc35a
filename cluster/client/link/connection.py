"""A client's connection to one node. It sends numbered requests, and receives replies and push messages.

The client reads the clock before it writes a frame, and counts a lease's deadline from the send time of the frame that
the reply refers to. The local deadline can therefore be too early, which is safe, but never too late.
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
from tenure.runtime.env import is_closed_loop

SENT_LOG_STEP_S: Final = 0.001
SENT_LOG_MAX: Final = 4096
# The limit on bytes that were sent but not yet read by the node. A reply to a frame proves that the node has read all
# earlier frames.
UNREAD_MAX_BYTES: Final = 4 << 20
# How long a calling thread waits for its own reply. Slower replies are left to the I/O thread, which monitors the
# connection and enforces timeouts.
DIRECT_WAIT_MS: Final = 100
# Calling threads send requests directly only up to this count and size. Other requests go through the dispatcher, which
# applies flow control.
DIRECT_REQUESTS_MAX: Final = 1000
DIRECT_REQUEST_MAX_BYTES: Final = 512
# Requests sent directly by calling threads are numbered from here, above those of the I/O thread.
FIRST_DIRECT_ID: Final = 1 << 40
_PING = (int(Op.PING),)
_direct_ids: Final = itertools.count(FIRST_DIRECT_ID)


def checked_reply(reply: Any) -> list[Any]:
    """Return the reply, or raise MalformedReplyError unless it is a list that starts with a status."""
    if type(reply) is not list or not reply or type(reply[0]) is not int:
        raise MalformedReplyError("the reply does not start with a status")
    return reply


class ConnectionOwner(Protocol):
    def replied(self, connection: NodeConnection, request: Request, reply: list[Any], base: float) -> None:
        """Handle a reply. Durations in it count from ``base``, the time on ``env.clock`` when a frame was sent."""

    def pushed(self, connection: NodeConnection, push: list[Any]) -> None: ...
    def connection_closed(self, connection: NodeConnection, reason: str) -> None: ...
    def chunk_done(self) -> None:
        """Called after all replies from one socket read have been delivered."""


class SentLog:
    """Records the send time of each request number, in bounded memory.

    ``at(rid)`` is never later than the time at which ``rid`` was really sent. Frames sent within a millisecond share
    the time of the first one. When the log is full, every second entry in its older half is dropped, and a dropped
    entry gets the time of the entry before it.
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
    """Wraps an open connection to a node.

    ``address`` is the address that the client connected to, and ``node_id`` is the id that the node reported.
    """

    def __init__(self, env: Env, stream: Connection, welcome: Welcome, address: str, owner: ConnectionOwner) -> None:
        self._env = env
        self._owner = owner
        self._stream = stream
        self._tail = b""
        self._out: list[bytes] = []
        # The number of flushes done on behalf of calling threads, and its value at the last wake-up request.
        self._flushes = 0
        self._woken_after = -1
        self._sent = SentLog()
        self._next_rid = 1
        self._closed = False
        self._sent_bytes = 0
        self._read_bytes = 0
        self._pings: dict[int, int] = {}
        self.address = address
        self.node_id = welcome.node_id
        # Pending requests: ``waiting`` expects prompt replies, and ``_long_polls`` holds the long polls.
        self.waiting: dict[int, Request | None] = {}
        self._long_polls: dict[int, Request | None] = {}
        self.heard_at = env.clock()
        self.round_trip_s = 0.0
        stream.on_closed = self._on_closed
        stream.on_data = self.received

    def ask(self, request: Request, operation: Sequence[Any], epoch: int, now: float, *, wait: bool) -> bytes | None:
        """Send a request directly from the calling thread, and read the reply there if ``wait`` is true.

        If another thread is using the socket, the frame is queued for the I/O thread instead.

        Returns:
            The reply's payload, or empty bytes if the I/O thread will read the reply. None means that nothing was sent,
            because the request is too large or too many are pending.
        """
        waiting = self.waiting
        rid = request.rid = next(_direct_ids)
        request.sent_at = now
        request.connection_pending = waiting
        data = frame(pack((rid, epoch, operation)))
        if len(data) > DIRECT_REQUEST_MAX_BYTES or len(waiting) > DIRECT_REQUESTS_MAX:
            return None
        payload = self._stream.ask(waiting, rid, request, data, DIRECT_WAIT_MS if wait and not self._pings else 0)
        if payload is None:
            self.send_soon(request, data)
        return payload or b""

    def send_soon(self, request: Request, data: bytes) -> None:
        """Queue a frame for the I/O thread, which writes all queued frames together.

        The thread is woken in the same way as in ``Dispatcher.post``.
        """
        # Python runs no signal handler between these two lines, so a registered request is always queued too.
        request.connection_pending[request.rid] = request
        self._out.append(data)
        flushes = self._flushes
        if self._woken_after != flushes:
            try:
                self._env.call_from_thread(self._flush_for_callers)
            except RuntimeError as error:
                if not is_closed_loop(error):
                    raise
                return  # The I/O thread has stopped. The caller detects that separately.
            self._woken_after = flushes

    def _flush_for_callers(self) -> None:
        self._flushes += 1
        self.flush()

    def send(self, request: Request, operation: Sequence[Any], epoch: int, now: float) -> None:
        """Queue a request for the next ``flush``. ``now`` must have been read from the clock before this call."""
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
        """Whether the node has too much unread data from this client. Sending more could make it disconnect."""
        return self._sent_bytes - self._read_bytes > UNREAD_MAX_BYTES

    @property
    def pinged(self) -> bool:
        """Whether a ping is waiting for its reply."""
        return bool(self._pings)

    @property
    def has_queued_acquire(self) -> bool:
        """Whether a request may be in one of the node's wait queues. The other long polls only read."""
        return any(request is not None and request.changes for request in self._long_polls.values())

    def ping_for_progress(self, epoch: int) -> None:
        """Ping the node to learn how much it has read, because the next regular reply may take a long time."""
        if not self._pings:
            self.ping(epoch)

    def ping(self, epoch: int) -> None:
        now = self._env.clock()
        rid = self._next_rid
        self._next_rid = rid + 1
        self._out.append(frame(pack((rid, epoch, _PING))))
        self._pings[rid] = self._sent_bytes
        # Record the exact time, because a lease granted from the wait queue often counts from the last ping.
        self._sent.note(rid, now, exactly=True)
        self.flush()

    def flush(self) -> None:
        if self._out:
            # Calling threads may append frames concurrently.
            frames = self._out[:]
            del self._out[: len(frames)]
            if not self._closed:
                self._stream.write(b"".join(frames))

    def forget(self, request: Request) -> None:
        """Ignore the reply to this request when it arrives."""
        group = self._group_of(request)
        if group.get(request.rid) is request:
            group[request.rid] = None

    def _group_of(self, request: Request) -> dict[int, Request | None]:
        return self._long_polls if request.waits else self.waiting

    def close(self, reason: str) -> list[Request]:
        """Close the connection immediately, and return the requests still waiting for a reply, oldest first."""
        self._closed = True
        found = []
        for group in (self.waiting, self._long_polls):
            # Pop one at a time, because a calling thread may concurrently remove or add its own request.
            # ``Dispatcher.take_over`` handles a request that is added late.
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
                    raise ValueError(f"a frame of {end - body} bytes exceeds the size limit")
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
            raise ValueError("malformed reply")
        rid = message[0]
        reply = checked_reply(message[1])
        if rid == 0:
            self._owner.pushed(self, reply)
            return
        if rid in self._pings:
            self._on_ping_reply(rid)
            return
        group = self.waiting if rid in self.waiting else self._long_polls
        if rid not in group:
            raise ValueError(f"unexpected reply to request {rid}, which is not pending")
        request = group[rid]
        if request is None:
            del group[rid]
            return
        base = request.sent_at
        if len(message) == 3:
            # If this raises, the request must still be pending, so that it is retried on the next connection.
            base = self._heard(message[2], rid, base)
        del group[rid]
        self._read_bytes = max(self._read_bytes, request.sent_bytes)
        self._owner.replied(self, request, reply, base)

    def _on_ping_reply(self, rid: int) -> None:
        """Handle the reply to a ping, and raise ValueError if an earlier ping got no reply.

        Nodes reply to pings immediately and in order, so a gap means that replies are being lost, possibly including a
        grant. The client then drops this connection and retries its requests on another one.
        """
        if rid != next(iter(self._pings)):
            raise ValueError("replies were lost in transit")
        self._read_bytes = max(self._read_bytes, self._pings.pop(rid))
        sent_at = self._sent.at(rid)
        if sent_at is not None:
            self.round_trip_s = self.heard_at - sent_at

    def _heard(self, heard: Any, rid: int, own: float) -> float:
        """Return the send time of frame ``heard``, the last frame that the node had read when it replied.

        The result is never earlier than ``own``, the send time of the request itself.
        """
        if type(heard) is int and heard >= FIRST_DIRECT_ID:
            # The frame was sent directly by a calling thread, so its send time was not recorded.
            return own
        if type(heard) is not int or not rid <= heard < self._next_rid:
            raise ValueError("a reply refers to a frame that was not sent after its request")
        found = self._sent.at(heard) if heard != rid else None
        return own if found is None else max(own, found)
