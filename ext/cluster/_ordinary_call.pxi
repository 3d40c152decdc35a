# The ordinary way of an acquisition and a release through the client. Included by _client.pyx.

cdef enum:
    LOG_INFO = 20

cdef enum:  # the fields of an AcquireSpec
    NAMES, LEASE_MS, WAIT_MS, MAX_LEADERS, MIN_MS, AUTO_EXTEND, METADATA, NODE_ID

cdef object new_tuple = tuple.__new__


cdef inline object field(object spec, int place):
    return <object>PyTuple_GET_ITEM(spec, place)


cdef bint is_quiet(object logger) except -1:
    """Whether a logger's level drops the lines about single leases."""
    cdef long level = logger.level
    while not level and (logger := logger.parent) is not None:
        level = logger.level
    return level > LOG_INFO


cdef bint is_ok(object message) noexcept:
    """Whether this is ``[number, [OK, …]]``."""
    if type(message) is not list or len(<list>message) != 2 or type((<list>message)[0]) is not int:
        return False
    reply = (<list>message)[1]
    return type(reply) is list and len(<list>reply) and type((<list>reply)[0]) is int and (<list>reply)[0] == OK


@cython.final
cdef class OrdinaryCalls:
    """How a client makes an acquisition or a release, sends it, and takes its reply, when nothing is out of the ordinary.

    It works on the state of the client's parts, and has none of its own.
    Several threads run both forms at once, so the steps that others can see keep the order of the reference.

    Args:
        client: a ``Client`` with the same parts, and with the methods of the reference.
    """

    cdef Known _known
    cdef DispatcherFields _dispatcher
    cdef LeaderLinkFields _link
    cdef HeldLeasesFields _held
    cdef object _client, _sessions, _alive, _node_id, _timeout_s, _env, _clock, _start, _wake_soon

    def __init__(self, client, Known known not None):
        self._known = known
        self._client = client
        dispatcher = self._dispatcher = client.dispatcher
        self._link = client.dispatcher.link
        self._held = client.held
        self._sessions, self._alive, self._node_id, self._timeout_s = client.sessions, client.alive, client.node_id, client.timeout_s
        self._env, self._clock, self._start, self._wake_soon = dispatcher._env, dispatcher.clock, dispatcher.start, dispatcher.wake_soon

    cdef inline bint _awake(self) noexcept:
        return self._link.leading and self._link._pulse_timer is not None

    cdef inline bint _is_open(self) noexcept:
        return not (self._dispatcher.forked or self._dispatcher.closing)

    cdef bint _may_block(self) except -1:
        """Whether ``Client.check_blocking`` passes, and this thread runs no event loop."""
        return not (self._dispatcher.forked or self._dispatcher.thread == <unsigned long>PyThread_get_thread_ident()
                    or self._held.guard._is_owned() or self._known.running_loop() is not None)

    cdef bint _holds(self, LeaseFields lease) except -1:
        """Whether a lease lives by its own deadline."""
        return <double>self._clock() < lease.own_deadline and not lease.reason

    cdef bytes _name(self, object name):
        """As ``arguments.name``. None for what it refuses."""
        if type(name) is not str or not (<str>name).isascii():
            return None
        cdef bytes encoded = (<str>name).encode("ascii")
        return encoded if self._known.is_valid_name(encoded) else None

    # The verbs, on the caller's thread.

    def acquisition(self, name, lease_time, wait_time, max_leaders, min_lease_time, auto_extend, metadata, node_id, timeout):
        """As ``Client.acquisition``."""
        cdef tuple numbers = None
        encoded = self._name(name)
        if encoded is not None and metadata is None and node_id is None and timeout is None and self._is_open():
            try:
                numbers = self._known.checked_numbers(lease_time, wait_time, max_leaders, min_lease_time, auto_extend)
            except TypeError:
                pass
        if numbers is None:
            return self._client.acquisition(name, lease_time, wait_time, max_leaders, min_lease_time, auto_extend, metadata, node_id, timeout)
        return self._acquisition(((encoded,), numbers[0], numbers[1], numbers[2], numbers[3], numbers[4], b"", self._node_id))

    cdef object _acquisition(self, tuple spec):
        """As ``AcquireRequest.__init__``."""
        dispatcher = self._dispatcher
        request = new_blank(self._known.AcquireRequest, ())
        request._dispatcher, request._held, request._sessions = dispatcher, self._held, self._sessions
        request._timeout_s, request._many = self._timeout_s, False
        request._acq_id = dispatcher._ids.popleft() if dispatcher._ids else dispatcher.new_id()
        request.spec = new_tuple(self._known.AcquireSpec, spec)
        return request

    def run(self, call):
        """As ``Client.run``."""
        return self._run(call) if self._may_block() else self._client.run(call)

    cdef object _run(self, object call):
        cdef bint failed = True
        waiter = self._new_waiter()
        try:
            self.start(call, waiter)
            value = self._wait(waiter)
            failed = False
        finally:
            if failed:
                self._dispatcher.post(call.give_up)
        return value

    def release(self, LeaseFields lease not None, outcome):
        """As ``Client.release``."""
        if not self._may_block() or not self._holds(lease):
            return self._client.release(lease, outcome)
        return self._release(lease, outcome)

    cdef bint _release(self, LeaseFields lease, object outcome) except -1:
        waiter = self._new_waiter()
        reason = self.begin_release(lease, outcome, waiter)
        return reason is not None and self._wait(waiter) and reason != self._known.REVOKED

    cpdef begin_release(self, LeaseFields lease, outcome, waiter):
        """As ``Client.begin_release``."""
        cdef bint given_back = False
        known, guard = self._known, self._held.guard
        until = lease.own_deadline if lease.session is None else lease.deadline()
        if type(outcome) is known.Outcome and self._holds(lease) and guard.acquire(False):
            given_back = not (lease.given_back or lease.reason or self._dispatcher.stopped)
            if given_back:
                lease.given_back, lease.reason = True, known.RELEASED
            guard.release()
        if not given_back:
            return self._client.begin_release(lease, outcome, waiter)
        try:
            self.start(self._new_release(lease, until, outcome), waiter)
        except BaseException:
            self.start(self._new_release(lease, until, outcome), None)
            raise
        return ""

    cdef object _new_release(self, LeaseFields lease, object until, object outcome):
        """As ``ReleaseRequest.__init__``."""
        request = new_blank(self._known.ReleaseRequest, ())
        request._dispatcher, request._timeout_s, request._held = self._dispatcher, self._timeout_s, self._held
        request._lease, request._until, request._outcome = lease, until, outcome
        return request

    cdef ThreadWaiterFields _new_waiter(self):
        """As ``ThreadWaiter.__init__``."""
        cdef ThreadWaiterFields waiter = <ThreadWaiterFields>new_blank(self._known.ThreadWaiter, ())
        waiter._soon, waiter.reads = self._wake_soon, True
        return waiter

    cdef object _wait(self, ThreadWaiterFields waiter):
        """As ``ThreadWaiter.wait``."""
        # A signal may have come while this thread read the socket.
        PyErr_CheckSignals()
        if not waiter.done:
            lock = self._known.allocate_lock()
            lock.acquire()
            waiter._lock = lock
            if not waiter.done:
                lock.acquire(True, self._known.ALIVE_CHECK_S)
        return waiter._value if waiter.done and waiter._error is None else waiter.wait(self._alive)

    # Sending, on the caller's thread.

    cpdef start(self, call, waiter):
        """As ``Dispatcher.start``."""
        known, dispatcher, connection = self._known, self._dispatcher, self._link.connection
        spec = call.spec if type(call) is known.AcquireRequest and not call._many else None
        cdef LeaseFields lease = call._lease if type(call) is known.ReleaseRequest else None
        cdef bint reads = type(waiter) is known.ThreadWaiter and (<ThreadWaiterFields>waiter).reads
        cdef bint fits = field(spec, AUTO_EXTEND) is False if spec is not None else lease is not None and (reads or lease.session is None)
        cdef double timeout_s = call._timeout_s if fits else 0
        if (timeout_s < known.ASK_TIMEOUT_MIN_S or waiter is None or connection is None or dispatcher.closing or not self._awake()
                or dispatcher._in_flight + len(dispatcher._asked) >= known.IN_FLIGHT_MAX
                or dispatcher._inbox or dispatcher._pump_scheduled or dispatcher._ready):
            return self._start(call, waiter)
        call.waiter = waiter
        now = self._clock()
        cdef double until = now
        if spec is not None:
            until += <double>field(spec, WAIT_MS) / 1000
            call._wait_until, call.limit = until, until + timeout_s
            operation = (ACQUIRE, call._acq_id, field(spec, NAMES)[0], field(spec, LEASE_MS), field(spec, MAX_LEADERS),
                         field(spec, MIN_MS), 0, field(spec, NODE_ID), field(spec, METADATA))
            call.waits = False
        else:
            operation = (RELEASE, lease.acq_id, lease.name, lease.token, call._outcome)
        call.deadline = until + timeout_s
        if not self._ask(connection, call, operation, reads, now):
            self._start(call, waiter)
        elif lease is not None:
            self._remove(lease)

    cdef bint _ask(self, NodeConnectionFields connection, object request, tuple operation, bint reads, object now) except -1:
        """As ``Dispatcher.ask`` and ``NodeConnection.ask``."""
        cdef uint8_t buffer[ROOM]
        known, dispatcher, waiting = self._known, self._dispatcher, connection.waiting
        number = next(known.numbers)
        cdef uint8_t *end = put((number, self._link.epoch, operation), buffer + 4, buffer + ROOM, 0)
        if end == NULL or end - buffer > known.ASKED_MAX_BYTES or len(waiting) > known.ASKED_MAX:
            return False
        write_big(buffer, end - buffer - 4, 4)
        data = PyBytes_FromStringAndSize(<char *>buffer, end - buffer)
        request.state, request.rid, request.sent_at, request.asked_among = known.ASKED, number, now, waiting
        payload = connection._stream.ask(waiting, number, request, data, known.ASK_WITHIN_MS if reads and not connection._pings else 0)
        if payload is None and connection._woken_after == connection._flushes:
            # As ``send_soon``, when the I/O thread is on its way already.
            waiting[number] = request
            connection._out.append(data)
        elif payload is None:
            connection.send_soon(request, data)
        if not payload:
            dispatcher._asked[request] = None
            if dispatcher.stopped or not self._awake():
                dispatcher._ensure_watched(request)
            return True
        message = whole(<const uint8_t *>PyBytes_AS_STRING(<bytes?>payload), len(payload))
        if is_ok(message) and self._is_ordinary(request, <list>(<list>message)[1]):
            self._settle(request, <list>(<list>message)[1])
        else:
            dispatcher._answered(connection, request, payload)
        return True

    cdef int _remove(self, LeaseFields lease) except -1:
        """As ``HeldLeases.remove``."""
        held = self._held
        if lease.timer is not None or lease.session is not None or lease.callbacks is not None:
            held.remove(lease)
        elif held.leases.get(lease.token) is lease:
            del held.leases[lease.token]
            held._new.pop(lease.token, None)
        return 0

    # On the I/O thread.

    def receive(self, NodeConnectionFields connection not None, bytes data not None):
        """As ``NodeConnection.received``."""
        cdef const uint8_t *at = <const uint8_t *>PyBytes_AS_STRING(data)
        cdef const uint8_t *end = at + PyBytes_GET_SIZE(data)
        dispatcher = self._dispatcher
        while end - at > 4 and load_u32(at) <= end - at - 4 and not connection._closed and not connection._tail:
            message = whole(at + 4, load_u32(at))
            request = connection.waiting.get(message[0]) if is_ok(message) else None
            if request is None or request.state is not self._known.ASKED or not self._is_ordinary(request, <list>message[1]):
                break
            del connection.waiting[message[0]]
            dispatcher._asked.pop(request, None)
            self._settle(request, <list>message[1])
            at += 4 + load_u32(at)
        if at < end or dispatcher._ready or dispatcher._ready_anywhere or connection._out:
            connection.received(data[at - <const uint8_t *>PyBytes_AS_STRING(data):])
        else:
            connection.heard_at = self._clock()

    # On the thread that has read the reply.

    cdef bint _is_ordinary(self, object request, list reply) except -1:
        """Whether an OK confirms a release, or grants a lease that is fresh, not revoked, without a session, and needs no timer yet."""
        known = self._known
        if type(request) is known.ReleaseRequest:
            return is_quiet(known.release_logger)
        if (type(request) is not known.AcquireRequest or request.phase is not known.WAITING or request.session is not None
                or self._dispatcher.closing or len(reply) != 5 or reply[4] is not False
                or type(reply[1]) is not int or type(reply[2]) is not int or type(reply[3]) is not int):
            return False
        cdef double remaining_s = <double>reply[3] / 1000
        cdef double late_s = <double>self._clock() - <double>request.sent_at
        return late_s <= known.STALE_SHARE * remaining_s and remaining_s >= 2 * known.LATE_TIMER_MIN_S and is_quiet(known.grant_logger)

    cdef int _settle(self, object request, list reply) except -1:
        """As ``settles`` and ``on_reply`` of both requests."""
        known, held, dispatcher = self._known, self._held, self._dispatcher
        request.state = known.DONE
        if type(request) is known.ReleaseRequest:
            self._finish(request, True)
            return 0
        request.unknown = True
        lease = self._new_lease(request, reply)
        leases = request._leases = [lease]
        if lease.token in held._revoked or dispatcher.closing or not self._awake():
            request._hand_over()
            return 0
        held.leases[lease.token] = held._new[lease.token] = lease
        if lease.token > dispatcher.newest_number:
            dispatcher.newest_number = lease.token
        if type(request.waiter) is known.ThreadWaiter:
            request.phase = known.DELIVERED
            self._finish(request, leases)
        else:
            request._deliver(leases)
        return 0

    cdef LeaseFields _new_lease(self, object request, list reply):
        """As ``LeaseState.__init__`` and ``local_deadline``."""
        known = self._known
        spec = request.spec
        cdef LeaseFields lease = <LeaseFields>new_blank(known.LeaseState, ())
        lease.owner, lease.acq_id, lease.token, lease.slot = self._held, request._acq_id, reply[1], reply[2]
        lease.name, lease.node_id = field(spec, NAMES)[0], field(spec, NODE_ID)
        lease.lease_ms = lease.longest_ms = field(spec, LEASE_MS)
        lease.reason = lease.detail = ""
        lease.renewed_at = self._clock()
        lease.own_deadline = <double>request.sent_at + <double>reply[3] * (1 - known.CLOCK_DRIFT) / 1000 - known.MARGIN_S
        return lease

    cdef int _finish(self, object request, object value) except -1:
        """As ``Awaited.finish`` and ``ThreadWaiter.finish``."""
        found = request.waiter
        if type(found) is not self._known.ThreadWaiter or not (<ThreadWaiterFields>found).reads:
            request.finish(value)
            return 0
        cdef ThreadWaiterFields waiter = <ThreadWaiterFields>found
        request.waiter = None
        waiter._value, waiter.done = value, True
        if waiter._lock is None:
            return 0
        if self._dispatcher.thread == <unsigned long>PyThread_get_thread_ident() and not self._dispatcher.stopped:
            self._env.call_soon(waiter._lock.release)
        else:
            waiter._lock.release()
        return 0
