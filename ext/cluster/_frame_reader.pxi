# One connection's bytes, split into frames. Included by _wire.pyx.


@cython.final
cdef class FrameReader:
    """Splits one connection's bytes into frames and queues the hot ones.

    Args:
        intake: where hot operations go.
        conn_id: names the connection in ``Batch.route`` and ``RequestQueue.drop``; no two readers of an intake may share one.
        frame_max: longest frame accepted, in bytes after the length; 1 to 2**31 - 1.

    Attributes:
        owns: tells whether a session belongs to this connection's client; None if the session is unknown. Operations with the session
            of another client are diverted. Without it, none is.

    Memory: at most twice the bytes of the unfinished frame that have arrived.
    """

    cdef RequestQueue _intake
    cdef object _key             # the connection id as a Python object
    cdef int64_t _conn
    cdef Py_ssize_t _frame_max
    cdef uint8_t *_part          # the beginning of a frame whose end has not come yet
    cdef Py_ssize_t _part_size
    cdef Py_ssize_t _part_room
    cdef int64_t _last           # sequence number of this connection's last queued operation; -1 for none
    cdef uint64_t _listed        # the intake's generation in which this reader is in its _readers
    cdef bint _broken
    cdef uint64_t _own_session   # the last one that ``owns`` has confirmed
    cdef public object owns

    def __cinit__(self, RequestQueue queue not None, int64_t conn_id, Py_ssize_t frame_max):
        if not 1 <= frame_max <= 0x7fffffff:
            raise ValueError(f"frame_max {frame_max} is not 1 to 2**31 - 1")
        self._intake = queue
        self._key = conn_id
        self._conn = conn_id
        self._frame_max = frame_max
        self._last = -1

    def __dealloc__(self):
        free(self._part)

    @property
    def held(self) -> int:
        """Bytes of memory for an unfinished frame."""
        return self._part_room

    def feed(self, bytes data not None):
        """Take the next bytes of the connection.

        Returns:
            The payloads of frames that are not for the hot path, in order.

        Raises:
            WireError: a frame is empty or longer than ``frame_max``, in this call or an earlier one. Close the connection.
        """
        return self._feed(data)

    cdef list _feed(self, bytes data):
        cdef const uint8_t *at = <const uint8_t *>PyBytes_AS_STRING(data)
        cdef const uint8_t *end = at + PyBytes_GET_SIZE(data)
        cdef list diverted = []
        cdef Py_ssize_t size
        if self._broken:
            raise WireError("an earlier frame of this connection was refused")
        if self._part_size:
            at = self._finish(at, end, diverted)
        while end - at >= 4:
            size = self._check(load_u32(at))
            if end - at - 4 < size:
                break
            self._payload(at + 4, size, diverted)
            at += 4 + size
        if at < end:
            self._keep(at, end - at, end - at)
        return diverted

    cdef const uint8_t *_finish(self, const uint8_t *at, const uint8_t *end, list diverted) except NULL:
        """Complete the partial frame with new bytes. Returns the first byte behind it."""
        cdef Py_ssize_t size
        cdef Py_ssize_t step
        if self._part_size < 4:
            step = min(4 - self._part_size, end - at)
            self._keep(at, step, 4)
            at += step
            if self._part_size < 4:
                return at
        size = self._check(load_u32(self._part))
        step = min(4 + size - self._part_size, end - at)
        self._keep(at, step, 4 + size)
        at += step
        if self._part_size == 4 + size:
            self._payload(self._part + 4, size, diverted)
            self._part_size = 0
            if self._part_room > PART_KEPT_BYTES:
                free(self._part)
                self._part = NULL
                self._part_room = 0
        return at

    cdef Py_ssize_t _check(self, uint32_t size) except -1:
        if size == 0 or size > self._frame_max:
            self._broken = True
            free(self._part)
            self._part = NULL
            self._part_size = 0
            self._part_room = 0
            raise WireError("an empty frame" if size == 0 else f"a frame of {size} bytes is longer than {self._frame_max}")
        return size

    cdef int _keep(self, const uint8_t *at, Py_ssize_t size, Py_ssize_t limit) except -1:
        """Append to the partial frame, which will have at most ``limit`` bytes."""
        cdef void *grown
        cdef Py_ssize_t room
        if self._part_size + size > self._part_room:
            # Doubled, so that a frame in many pieces is not copied for each of them.
            room = max(self._part_size + size, min(2 * self._part_size, limit), 64)
            grown = realloc(self._part, room)
            if grown == NULL:
                raise MemoryError()
            self._part = <uint8_t *>grown
            self._part_room = room
        memcpy(self._part + self._part_size, at, size)
        self._part_size += size
        return 0

    cdef inline bint _may_use_session(self, const Operation *o) except -1:
        if (o.code != ACQUIRE and o.code != SESSION_RENEW) or o.session == 0 or o.session == self._own_session or self.owns is None:
            return True
        owned = self.owns(o.session)
        if owned:
            self._own_session = o.session
        return owned is not False

    cdef int _payload(self, const uint8_t *at, Py_ssize_t size, list diverted) except -1:
        """Queue the request in one payload, or divert the payload."""
        cdef Cursor c
        cdef RequestQueue queue = self._intake
        cdef uint32_t arity
        cdef uint64_t rid
        cdef uint64_t epoch
        cdef const uint8_t *start
        cdef Operation operation
        cdef int kind
        c.at = at
        c.end = at + size
        if (read_list(&c, &arity) and arity == 3 and read_uint(&c, &rid) and rid
                and read_uint(&c, &epoch) and epoch and epoch == queue._epoch):
            start = c.at
            kind = _classify(&c, &operation)
            if kind != OTHER and queue._takes(kind, &operation.name) and self._may_use_session(&operation):
                queue._append(self._conn, rid, self._last, HOT, start, c.end - start)
                self._last = queue._base + queue._tail - 1
                if self._listed != queue._generation:
                    self._listed = queue._generation
                    queue._readers[self._key] = self
                return 0
        diverted.append(PyBytes_FromStringAndSize(<const char *>at, size))
        return 0
