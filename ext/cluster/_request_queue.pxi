# The queue between connections and the log. Included by _wire.pyx.


@cython.final
cdef class RequestQueue:
    """Operations that wait for the next batch, in the order of arrival, and where to send each reply. One per node.

    Args:
        level: format level written into each batch, 1 to 255.
        max_ops: operations in one batch, at least 1.
        max_bytes: bytes of one batch, header included; a larger operation gets a batch of its own.
        queue_max: queued operations at which new work (ACQUIRE) is diverted; everything else is accepted up to twice that.
            The queue's bytes are limited likewise, by ``max(queue_max * 256, max_bytes)`` and twice that.

    Attributes:
        epoch: requests that name another epoch are diverted; 0 diverts everything. Setting a new one raises RuntimeError while
            requests of an earlier one are queued.
        waited: names with waiters; an ACQUIRE of one of them is diverted, so that it cannot overtake.
        level, max_ops: as above; they may be changed at any time.

    Raises:
        ValueError: when an argument is out of its range.
    """

    cdef public int level
    cdef public set waited
    cdef uint64_t _epoch
    cdef public Py_ssize_t max_ops
    cdef Py_ssize_t _max_bytes
    cdef Py_ssize_t _queue_max
    cdef Py_ssize_t _bytes_max   # bytes queued at which new work is diverted, whatever its count
    cdef Entry *_entries         # the live queue is _entries[_head:_tail]
    cdef Py_ssize_t _head
    cdef Py_ssize_t _tail
    cdef Py_ssize_t _room        # entries allocated
    cdef uint8_t *_bytes         # their operations are _bytes[_bytes_head:_bytes_tail]
    cdef Py_ssize_t _bytes_head
    cdef Py_ssize_t _bytes_tail
    cdef Py_ssize_t _bytes_room
    cdef Py_ssize_t _dead        # of the queue: entries whose connection was dropped
    cdef int64_t _base           # sequence number of _entries[0]; numbers are never used twice
    cdef dict _readers           # connection id -> reader, of those that queued something since the queue was last empty
    cdef uint64_t _generation    # counts the times that _readers was emptied

    def __cinit__(self, int level, Py_ssize_t max_ops, Py_ssize_t max_bytes, Py_ssize_t queue_max):
        if not 1 <= level <= 255 or max_ops < 1 or max_bytes < 1 or queue_max < 1:
            raise ValueError("level is 1 to 255; max_ops, max_bytes and queue_max are at least 1")
        if max_ops > 0x7fffffff or max_bytes > 0x7fffffff or queue_max > 0x7fffffff:
            raise ValueError("max_ops, max_bytes and queue_max are less than 2**31")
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
        # A request is valid only in the epoch that it names. Otherwise an old copy from a stopped node's socket could take effect.
        cdef Py_ssize_t i
        if epoch and epoch != self._epoch:
            for i in range(self._head, self._tail):
                if self._entries[i].kind == HOT:
                    raise RuntimeError(f"requests of an earlier epoch are queued at the begin of epoch {epoch}: take_all() first")
        self._epoch = epoch

    @property
    def queued(self) -> int:
        """Queued operations, without dropped ones."""
        return self._tail - self._head - self._dead

    def add(self, bytes operation not None, int64_t ticket):
        """Queue one operation that did not take the hot path. Its reply comes back under ``ticket``. There is no limit here.

        Args:
            operation: one msgpack array, as docs/protocol.md has it.
            ticket: greater than 0.

        Raises:
            ValueError: if the ticket is not positive or the bytes are not exactly one array. Nothing was queued.
        """
        cdef Cursor c
        cdef Py_ssize_t size = PyBytes_GET_SIZE(operation)
        cdef const uint8_t *data = <const uint8_t *>PyBytes_AS_STRING(operation)
        if ticket <= 0:
            raise ValueError(f"ticket {ticket} is not positive")
        c.at = data
        c.end = data + size
        # Anything else would make the table refuse all later operations of the batch.
        if not _is_array(data, size) or not skip_value(&c) or c.at != c.end:
            raise ValueError("the operation is not exactly one msgpack array")
        self._append(0, <uint64_t>ticket, -1, SLOW, data, size)

    cpdef Batch seal(self, int64_t stamp_ms):
        """Take the oldest operations as a batch of the present epoch.

        Args:
            stamp_ms: cluster time, written into the header.

        Returns:
            None if nothing is queued. What does not fit stays queued.

        Cost: one copy of the operations' bytes, and 24 bytes of address for each.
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
        """Take all queued operations, to refuse them. None if there are none."""
        cdef Batch sealed = None
        if self.queued:
            sealed = self._take(self._tail, self.queued)
        self._consume(self._tail, self._bytes_tail - self._bytes_head)
        return sealed

    def drop(self, int64_t conn_id):
        """Drop this connection's queued operations.

        Returns:
            How many were dropped.

        Cost: linear in the connection's own queued operations.
        """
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
            # An empty queue is never sealed, and dropped operations count until then: they would keep all others out.
            self._consume(self._tail, self._bytes_tail - self._bytes_head)
        return dropped

    def takes(self, bint new):
        """Whether the queue has room for one more operation that does not take the hot path.

        Args:
            new: it wants something new (ACQUIRE, SESSION_OPEN), instead of keeping, ending or checking something.
        """
        return self._takes(NEW if new else KEEP, NULL)

    cdef bint _takes(self, int kind, const Text *name) except -1:
        """Whether an operation of this kind may be queued now."""
        cdef Py_ssize_t factor = 2 if kind == KEEP else 1
        # Dropped entries still take memory until the next batch.
        if self._tail - self._head >= factor * self._queue_max or self._bytes_tail - self._bytes_head >= factor * self._bytes_max:
            return False
        if kind == NAMED and self.waited:
            return PyBytes_FromStringAndSize(<const char *>name.at, name.size) not in self.waited
        return True

    cdef int _append(self, int64_t conn, uint64_t rid, int64_t prev, uint32_t kind, const uint8_t *data, Py_ssize_t size) except -1:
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
        """Make room for one more operation: move the queue to the front if that frees at least half, double it otherwise."""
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
        """A batch with the return addresses of the ``live`` operations before entry ``upto``."""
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
        """Copy the operations before entry ``upto``. Returns their bytes in the queue, including dropped ones."""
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
