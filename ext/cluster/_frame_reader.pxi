# Splits a connection's byte stream into frames. Included by _wire.pyx.


@cython.final
cdef class FrameReader:
    """Splits one connection's byte stream into frames, and queues the requests that can take the fast path.

    The buffer for an incomplete frame is at most twice as large as the data received so far.

    Args:
        queue: the queue for fast-path operations.
        conn_id: identifies the connection in ``Batch.route`` and ``RequestQueue.drop``. Must be unique per queue.
        frame_max: the maximum frame size, excluding the length prefix. From 1 to 2**31 - 1.

    Attributes:
        owns: an optional function that returns whether a session belongs to this connection's client, or None if the
            session is unknown. Operations that use another client's session are diverted to the slow path.
    """

    cdef RequestQueue _intake
    cdef object _key             # the connection id as a Python object
    cdef int64_t _conn
    cdef Py_ssize_t _frame_max
    cdef uint8_t *_part  # buffer for an incomplete frame
    cdef Py_ssize_t _part_size
    cdef Py_ssize_t _part_room
    cdef int64_t _last  # sequence number of the last operation queued by this connection, or -1
    cdef uint64_t _listed  # the queue's _generation when this reader was added to the queue's _readers
    cdef bint _broken
    cdef uint64_t _own_session  # the last session that was confirmed to belong to this client
    cdef public object owns

    def __cinit__(self, RequestQueue queue not None, int64_t conn_id, Py_ssize_t frame_max):
        if not 1 <= frame_max <= 0x7fffffff:
            raise ValueError(f"frame_max must be between 1 and 2**31 - 1, got {frame_max}")
        self._intake = queue
        self._key = conn_id
        self._conn = conn_id
        self._frame_max = frame_max
        self._last = -1

    def __dealloc__(self):
        free(self._part)

    @property
    def held(self) -> int:
        """The size in bytes of the buffer for an incomplete frame."""
        return self._part_room

    def feed(self, bytes data not None):
        """Process the next bytes received on the connection.

        Returns:
            The payloads of the frames that must take the slow path, in order.

        Raises:
            WireError: a frame in this or an earlier call was empty or larger than ``frame_max``. The caller must close
                the connection.
        """
        return self._feed(data)

    cdef list _feed(self, bytes data):
        cdef const uint8_t *at = <const uint8_t *>PyBytes_AS_STRING(data)
        cdef const uint8_t *end = at + PyBytes_GET_SIZE(data)
        cdef list diverted = []
        cdef Py_ssize_t size
        if self._broken:
            raise WireError("an earlier frame on this connection was invalid")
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
        """Add new bytes to the incomplete frame, and return the position after the bytes that were used."""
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
            if size == 0:
                raise WireError("received an empty frame")
            raise WireError(f"a frame of {size} bytes exceeds the limit of {self._frame_max}")
        return size

    cdef int _keep(self, const uint8_t *at, Py_ssize_t size, Py_ssize_t limit) except -1:
        """Append data to the incomplete frame, whose final size is at most ``limit``."""
        cdef void *grown
        cdef Py_ssize_t room
        if self._part_size + size > self._part_room:
            # Double the buffer, so that a frame that arrives in many parts is not copied for each part.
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
        if (
            (o.code != ACQUIRE and o.code != SESSION_RENEW) or o.session == 0 or o.session == self._own_session
            or self.owns is None
        ):
            return True
        owned = self.owns(o.session)
        if owned:
            self._own_session = o.session
        return owned is not False

    cdef int _payload(self, const uint8_t *at, Py_ssize_t size, list diverted) except -1:
        """Queue the request in a payload, or add the payload to ``diverted`` if it must take the slow path."""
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
