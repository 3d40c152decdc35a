"""Client connections, one per client, and fair scheduling of their requests.

Frames on the fast path go directly into the batcher's queue. All other frames are handled one by one in time slices, so
that a burst from many clients cannot keep the Raft leader from communicating with its peers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from types import MethodType
from typing import Final

from tenure.cluster._wire import ClientConnectionFields, FrameReader, WireError
from tenure.cluster.net.memory_budget import SMALL_BYTES, MemoryBudget
from tenure.cluster.platform.ports import Connection, Env
from tenure.cluster.protocol.limits import CLIENTS_INPUT_MAX_BYTES, FRAME_MAX_BYTES, INPUT_BUFFER_MAX_BYTES
from tenure.cluster.server.batcher import SLICE_S, Batcher
from tenure.runtime import logs

# Memory overhead of a queued frame, in addition to its payload.
FRAME_COST_BYTES: Final = 64

logger = logs.Logger(__name__)

_numbers = count(1)


class FairQueue:
    """Serves clients round-robin, one request each, for at most ``SLICE_S`` per event loop iteration."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._queue: deque[ClientConnection] = deque()
        self._until = 0.0
        self._scheduled = False

    def serve(self, client: ClientConnection) -> None:
        """Serve a client now if no other client is waiting and the time slice is not used up. Otherwise, queue it."""
        if client.queued:
            return
        fresh = not self._scheduled
        if fresh:
            self._start_slice()
        while not self._queue and (fresh or self._env.clock() < self._until):
            fresh = False
            if not client.step():
                return
        client.queued = True
        self._queue.append(client)

    def _start_slice(self) -> None:
        self._scheduled = True
        self._until = self._env.clock() + SLICE_S
        self._env.call_soon(self._next_slice)

    def _next_slice(self) -> None:
        self._scheduled = False
        queue = self._queue
        if not queue:
            return
        self._start_slice()
        while queue:
            client = queue.popleft()
            # Clear the flag first, so that the client can be queued again if its request raises an exception.
            client.queued = False
            if client.step():
                client.queued = True
                queue.append(client)
            if self._env.clock() >= self._until:
                return


class ClientConnection(ClientConnectionFields):
    """The connection to one client.

    Attributes:
        number: identifies the connection in the batcher's queue.
        heard_rid: the request id of the last frame handled outside the fast path, other than a release.
        opened: the sessions opened over this connection, some of which may have ended.
        opening: the number of sessions that are still being opened.
        queued: whether the client is in the ``FairQueue``, which maintains this flag.
    """

    def __init__(self, connections: ClientConnections, connection: Connection) -> None:
        self.number = next(_numbers)
        self.connection = connection
        self.reader = FrameReader(connections.batcher.queue, self.number, FRAME_MAX_BYTES)
        self.heard_rid = 0
        self.opened: list[int] = []
        self.opening = 0
        self.queued = False
        self._connections = connections
        self._noted = False
        self._frames: deque[bytes] = deque()
        self._frames_bytes = 0
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0

    def received(self, data: bytes) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        if self._frames or self._unread:
            # Buffer the data, because later frames must not use the fast path to overtake queued ones.
            self._unread.append(data)
            self._unread_bytes += len(data)
            if self._unread_bytes > INPUT_BUFFER_MAX_BYTES:
                self.connection.close(
                    f"the client is sending too fast: more than {INPUT_BUFFER_MAX_BYTES} bytes are waiting to be read"
                )
        else:
            self._feed(data)
            if self._frames:
                self._connections.fair_queue.serve(self)
        self._note_size()

    def _note_size(self) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        size = self.held()
        if size > SMALL_BYTES or self._noted:
            self._noted = size > SMALL_BYTES
            self._connections.budget.note(self, size)

    def held(self) -> int:
        """Return the bytes buffered for incomplete and queued frames.

        Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        return self.reader.held + self._frames_bytes + self._unread_bytes

    def shed(self, reason: str) -> None:
        self.connection.close(reason)
        self._drop()

    def _drop(self) -> None:
        self._frames.clear()
        self._unread.clear()
        self._frames_bytes = self._unread_bytes = 0

    def _feed(self, data: bytes) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        try:
            frames = self.reader.feed(data)
        except WireError as error:
            self.connection.close(f"protocol error: {error}")
            return
        self._fed(frames)

    def _fed(self, frames: list[bytes]) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        self._frames.extend(frames)
        self._frames_bytes += sum(map(len, frames)) + FRAME_COST_BYTES * len(frames)
        self._connections.batcher.kick(immediately=not self._frames)

    def step(self) -> bool:
        """Handle one frame, and return whether there is more to do."""
        frames = self._frames
        unread = self._unread
        if self.connection.reason is not None:
            # The connection is closed, so no further reply could be delivered.
            self._drop()
        elif frames:
            frame = frames.popleft()
            self._frames_bytes -= len(frame) + FRAME_COST_BYTES
            self._connections.on_frame(self, frame)
        elif unread:
            # Parse one buffer at a time, because many small frames take far more memory than the raw data.
            data = unread.popleft()
            self._unread_bytes -= len(data)
            self._feed(data)
        return bool(frames or unread)


class ClientConnections:
    """All client connections, indexed by connection number and by client id.

    Attributes:
        receive: called with the data received from a client.
        on_frame: called with each frame that the fast path does not handle.
        on_gone: called once for each connection that closes.
        owns_session: see ``ServerContext``.
        from_replicas: how many of the connections carry the polls and offers of replicas.
    """

    on_frame: Callable[[ClientConnection, bytes], None]
    on_gone: Callable[[ClientConnection], None]
    owns_session: Callable[[bytes, int], bool | None]

    def __init__(self, env: Env, batcher: Batcher) -> None:
        self.batcher = batcher
        self.receive: Callable[[ClientConnection, bytes], None] = ClientConnection.received
        self.fair_queue = FairQueue(env)
        self.budget = MemoryBudget(CLIENTS_INPUT_MAX_BYTES, "unread requests")
        self._by_number: dict[int, ClientConnection] = {}
        self._by_client: dict[bytes, ClientConnection] = {}
        self.from_replicas = 0

    def __len__(self) -> int:
        return len(self._by_number)

    def add(self, connection: Connection) -> None:
        """Start serving a connection.

        If the same client has an older connection, that connection is closed and its queued requests are dropped.
        """
        client_id = connection.hello.incarnation
        older = self._by_client.get(client_id)
        if older is not None:
            self._gone(older)
            older.connection.close("replaced by a newer connection of the same client")
        client = ClientConnection(self, connection)
        client.reader.owns = partial(self.owns_session, client_id)
        self._by_number[client.number] = client
        self._by_client[client_id] = client
        self.from_replicas += connection.hello.role == "replica"
        connection.on_closed = lambda reason: self._closed(client, reason)
        connection.on_data = MethodType(self.receive, client)

    def get(self, number: int) -> ClientConnection | None:
        return self._by_number.get(number)

    def has_client(self, client_id: bytes) -> bool:
        return client_id in self._by_client

    def write(self, number: int, frames: bytes) -> None:
        """Write to a connection, if it still exists. Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        client = self._by_number.get(number)
        if client is not None:
            client.connection.write(frames)

    def broadcast(self, frames: bytes) -> None:
        for client in list(self._by_number.values()):
            client.connection.write(frames)

    def close(self, reason: str) -> None:
        for client in list(self._by_number.values()):
            client.connection.close(reason)

    def _closed(self, client: ClientConnection, reason: str) -> None:
        logger.debug("client.closed node_id=%s reason=%s", client.connection.hello.node_id, reason)
        self._gone(client)

    def _gone(self, client: ClientConnection) -> None:
        if self._by_number.pop(client.number, None) is None:
            return
        self.budget.forget(client)
        self.from_replicas -= client.connection.hello.role == "replica"
        client_id = client.connection.hello.incarnation
        if self._by_client.get(client_id) is client:
            del self._by_client[client_id]
        self.batcher.queue.drop(client.number)
        self.on_gone(client)
