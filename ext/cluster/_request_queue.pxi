# The queue of operations between the client connections and the log. Included by _wire.pyx.


@cython.final
cdef class RequestQueue:
    """A node's FIFO queue of operations for the next batch, with the destination of each reply.

    A request that cannot be queued directly is *diverted*: ``FrameReader`` returns it to the Python code.

    Args:
        level: the format level written into each batch, from 1 to 255. Can be changed later.
        max_ops: the maximum number of operations in a batch, at least 1. Can be changed later.
        max_bytes: the maximum size of a batch, including its header. A larger operation gets its own batch.
        queue_max: the queue length at which new acquisitions are diverted. Other operations are accepted up to twice
            this length. The size in bytes is limited in the same way, by ``max(queue_max * 256, max_bytes)``.

    Attributes:
        epoch: requests for any other epoch are diverted, and 0 diverts all requests. Setting a new epoch raises
            RuntimeError if requests from an earlier one are still queued.
        waited: the names that have waiters. Acquisitions of these names are diverted, so that they cannot overtake the
            waiters. So are releases, so that the first waiter's request can join them in one batch.

    Raises:
        ValueError: an argument is out of range.
    """

    cdef public int level
    cdef public set waited
    cdef uint64_t _epoch
    cdef public Py_ssize_t max_ops
    cdef Py_ssize_t _max_bytes
    cdef Py_ssize_t _queue_max
    cdef Py_ssize_t _bytes_max  # queued bytes at which new acquisitions take the slow path
    cdef Entry *_entries         # the live queue is _entries[_head:_tail]
    cdef Py_ssize_t _head
    cdef Py_ssize_t _tail
    cdef Py_ssize_t _room        # capacity of _entries
    cdef uint8_t *_bytes         # the encoded operations are _bytes[_bytes_head:_bytes_tail]
    cdef Py_ssize_t _bytes_head
    cdef Py_ssize_t _bytes_tail
    cdef Py_ssize_t _bytes_room
    cdef Py_ssize_t _dead  # queued entries whose connection was dropped
    cdef int64_t _base  # sequence number of _entries[0]; numbers are never reused
    cdef dict _readers  # readers, by connection id, that queued an operation since the queue was last empty
    cdef uint64_t _generation  # incremented whenever _readers is cleared

    def __cinit__(self, int level, Py_ssize_t max_ops, Py_ssize_t max_bytes, Py_ssize_t queue_max):
        if not 1 <= level <= 255 or max_ops < 1 or max_bytes < 1 or queue_max < 1:
            raise ValueError("level must be between 1 and 255, and max_ops, max_bytes and queue_max at least 1")
        if max_ops > 0x7fffffff or max_bytes > 0x7fffffff or queue_max > 0x7fffffff:
            raise ValueError("max_ops, max_bytes and queue_max must be less than 2**31")
        self.level = level
        self.waited = set()
        self.max_ops = max_ops
        self._max_bytes = max_bytes
        self._queue_max = queue_max
        self._bytes_max = max(queue_max * AVERAGE_OP_BYTES, max_bytes)
        self._readers = {}
        self._generation = 1

    def __dealloc__(self):
        free(self._entries)
        free(self._bytes)

    @property
    def epoch(self) -> int:
        return self._epoch

    @epoch.setter
    def epoch(self, uint64_t epoch):
        # A request is only valid in the epoch (the leader's Raft term) that it was sent for. Otherwise a stale copy,
        # left in the socket buffer of a paused node, could still take effect.
        cdef Py_ssize_t i
        if epoch and epoch != self._epoch:
            for i in range(self._head, self._tail):
                if self._entries[i].kind == HOT:
                    raise RuntimeError(
                        f"cannot start epoch {epoch} while requests of an earlier epoch are queued; "
                        "call take_all() first"
                    )
        self._epoch = epoch

    @property
    def queued(self) -> int:
        """The number of queued operations, excluding dropped ones."""
        return self._tail - self._head - self._dead

    def add(self, bytes operation not None, int64_t ticket):
        """Queue a slow-path operation, regardless of the queue's limits.

        Args:
            operation: one msgpack array, as described in docs/internals/protocol.md.
            ticket: a positive integer that identifies the operation's reply in ``Batch.route``.

        Raises:
            ValueError: the ticket is not positive, or the operation is not exactly one array. Nothing was queued.
        """
        cdef Cursor c
        cdef Py_ssize_t size = PyBytes_GET_SIZE(operation)
        cdef const uint8_t *data = <const uint8_t *>PyBytes_AS_STRING(operation)
        if ticket <= 0:
            raise ValueError(f"ticket must be positive, got {ticket}")
        c.at = data
        c.end = data + size
        # Malformed data would make the table reject all later operations in the same batch.
        if not _is_array(data, size) or not skip_value(&c) or c.at != c.end:
            raise ValueError("the operation must be exactly one msgpack array")
        self._append(0, <uint64_t>ticket, -1, SLOW, data, size)

    cpdef Batch seal(self, int64_t stamp_ms):
        """Remove the oldest operations from the queue and return them as a batch for the current epoch.

        Operations that do not fit in the batch stay queued. The operations are copied once, and the batch needs another
        24 bytes per operation for its reply destination.

        Args:
            stamp_ms: the cluster time to write into the header.

        Returns:
            The batch, or None if the queue is empty.
        """
        cdef Py_ssize_t i = self._head
        cdef Py_ssize_t live = 0
        cdef Py_ssize_t size = HEADER_SIZE
        cdef Entry *entry
        cdef Batch sealed
        cdef uint8_t *out
        while i < self._tail and live < self.max_ops:
            entry = &self._entries[i]
            if entry.kind != DEAD:
                if live and size + entry.size > self._max_bytes:
                    break
                live += 1
                size += entry.size
            i += 1
        if not live:
            self._consume(i, self._bytes_tail - self._bytes_head)
            return None
        sealed = self._take(i, live)
        sealed.batch = PyBytes_FromStringAndSize(NULL, size)
        out = <uint8_t *>PyBytes_AS_STRING(sealed.batch)
        out = _store_le(out, <uint64_t>self.level, 4)
        out = _store_le(out, <uint64_t>live, 4)
        out = _store_le(out, self._epoch, 8)
        out = _store_le(out, <uint64_t>stamp_ms, 8)
        self._consume(i, self._copy(out, i, size - HEADER_SIZE))
        return sealed

    def take_all(self):
        """Remove all queued operations and return them as a batch to be rejected, or None if the queue is empty."""
        cdef Batch sealed = None
        if self.queued:
            sealed = self._take(self._tail, self.queued)
        self._consume(self._tail, self._bytes_tail - self._bytes_head)
        return sealed

    def drop(self, int64_t conn_id):
        """Drop a connection's queued operations and return their number. The time is linear in that number."""
        cdef FrameReader reader = self._readers.pop(conn_id, None)
        cdef int64_t at
        cdef Py_ssize_t dropped = 0
        cdef Entry *entry
        if reader is None:
            return 0
        reader._listed = 0
        at = reader._last - self._base
        while at >= self._head:
            entry = &self._entries[at]
            if entry.kind == DEAD:
                break
            entry.kind = DEAD
            dropped += 1
            at = entry.prev - self._base
        self._dead += dropped
        if not self.queued:
            # Clear the dropped entries now. They count toward the limits until a batch is built, which never happens
            # with an empty queue, so they could block all new requests.
            self._consume(self._tail, self._bytes_tail - self._bytes_head)
        return dropped

    def takes(self, bint new):
        """Return whether the queue has room for another slow-path operation.

        Args:
            new: whether the operation creates state (ACQUIRE, SESSION_OPEN), as opposed to renewing, releasing or
                checking it.
        """
        return self._takes(NEW if new else KEEP, NULL)

    cdef bint _takes(self, int kind, const Text *name) except -1:
        """Return whether an operation of this kind can be queued now."""
        cdef Py_ssize_t factor = 2 if kind == KEEP or kind == FREES else 1
        # Count dropped entries too, because they use memory until the next batch.
        if (
            self._tail - self._head >= factor * self._queue_max
            or self._bytes_tail - self._bytes_head >= factor * self._bytes_max
        ):
            return False
        if (kind == NAMED or kind == FREES) and self.waited:
            return PyBytes_FromStringAndSize(<const char *>name.at, name.size) not in self.waited
        return True

    cdef int _append(
        self, int64_t conn, uint64_t rid, int64_t prev, uint32_t kind, const uint8_t *data, Py_ssize_t size
    ) except -1:
        cdef Entry *entry
        if self._tail == self._room or self._bytes_tail + size > self._bytes_room:
            self._make_room(size)
        entry = &self._entries[self._tail]
        entry.conn = conn
        entry.rid = rid
        entry.prev = prev
        entry.size = <uint32_t>size
        entry.kind = kind
        memcpy(self._bytes + self._bytes_tail, data, size)
        self._bytes_tail += size
        self._tail += 1
        return 0

    cdef int _make_room(self, Py_ssize_t size) except -1:
        """Make room for another operation. Buffers are compacted if at least half unused, and grown if full."""
        cdef void *grown
        cdef Py_ssize_t room
        if self._head and self._head >= self._tail - self._head:
            memmove(self._entries, self._entries + self._head, (self._tail - self._head) * sizeof(Entry))
            self._base += self._head
            self._tail -= self._head
            self._head = 0
        if self._tail == self._room:
            room = max(64, 2 * self._room)
            grown = realloc(self._entries, room * sizeof(Entry))
            if grown == NULL:
                raise MemoryError()
            self._entries = <Entry *>grown
            self._room = room
        if self._bytes_head and self._bytes_head >= self._bytes_tail - self._bytes_head:
            memmove(self._bytes, self._bytes + self._bytes_head, self._bytes_tail - self._bytes_head)
            self._bytes_tail -= self._bytes_head
            self._bytes_head = 0
        if self._bytes_tail + size > self._bytes_room:
            room = max(4096, 2 * self._bytes_room, self._bytes_tail + size)
            grown = realloc(self._bytes, room)
            if grown == NULL:
                raise MemoryError()
            self._bytes = <uint8_t *>grown
            self._bytes_room = room
        return 0

    cdef Batch _take(self, Py_ssize_t upto, Py_ssize_t live):
        """Create a batch with the reply destinations of the ``live`` operations before entry ``upto``."""
        cdef Batch sealed = Batch.__new__(Batch)
        cdef Py_ssize_t i
        cdef Entry *entry
        cdef ReplyTo *to
        sealed._to = <ReplyTo *>malloc(live * sizeof(ReplyTo))
        if sealed._to == NULL:
            raise MemoryError()
        to = sealed._to
        for i in range(self._head, upto):
            entry = &self._entries[i]
            if entry.kind == DEAD:
                continue
            to.conn = entry.conn
            to.rid = entry.rid
            to.kind = entry.kind
            if sealed.count == 0 or to.conn != (to - 1).conn:
                sealed._runs += 1
            sealed.count += 1
            to += 1
        return sealed

    cdef Py_ssize_t _copy(self, uint8_t *out, Py_ssize_t upto, Py_ssize_t live_bytes) noexcept:
        """Copy the live operations before entry ``upto``, and return the bytes consumed, including dropped ones."""
        cdef const uint8_t *at = self._bytes + self._bytes_head
        cdef Py_ssize_t i
        cdef Py_ssize_t size = 0
        if not self._dead:
            memcpy(out, at, live_bytes)
            return live_bytes
        for i in range(self._head, upto):
            if self._entries[i].kind != DEAD:
                memcpy(out, at + size, self._entries[i].size)
                out += self._entries[i].size
            size += self._entries[i].size
        return size

    cdef void _consume(self, Py_ssize_t upto, Py_ssize_t size) noexcept:
        """Remove the entries before ``upto`` and their ``size`` bytes."""
        cdef Py_ssize_t i
        if self._dead:
            for i in range(self._head, upto):
                if self._entries[i].kind == DEAD:
                    self._dead -= 1
        self._head = upto
        self._bytes_head += size
        if self._head != self._tail:
            return
        self._base += self._tail
        self._head = 0
        self._tail = 0
        self._bytes_head = 0
        self._bytes_tail = 0
        if self._room > QUEUE_KEPT_ENTRIES:
            free(self._entries)
            self._entries = NULL
            self._room = 0
        if self._bytes_room > QUEUE_KEPT_BYTES:
            free(self._bytes)
            self._bytes = NULL
            self._bytes_room = 0
        if self._readers:
            self._readers.clear()
            self._generation += 1
