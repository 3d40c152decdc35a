# The ordinary way of an acquisition and a release through the client. Included by _codec.pyx.

cdef enum:
    LOG_INFO = 20


cdef bint is_quiet(object logger) except -1:
    """Whether a logger's level drops the lines about single leases."""
    while not logger.level and logger.parent is not None:
        logger = logger.parent
    return logger.level > LOG_INFO


cdef bint is_ok(object message) noexcept:
    """Whether this is ``[number, [OK, …]]``."""
    if type(message) is not list or len(<list>message) != 2 or type((<list>message)[0]) is not int:
        return False
    reply = (<list>message)[1]
    return type(reply) is list and len(<list>reply) and type((<list>reply)[0]) is int and (<list>reply)[0] == OK


@cython.final
cdef class OrdinaryCalls:
    """How a client sends an acquisition or a release, and takes its reply, when nothing is out of the ordinary.

    It works on the state of those parts, and has none of its own. The functions in Python are the reference, and take everything else.
    Several threads run both forms at once, so the steps that others can see keep the order of the reference.

    Args:
        held: the client's ``HeldLeases``.
        known: classes, functions and constants of the reference, as ``cluster/client/ordinary.py`` names them.
    """

    cdef object _known
    cdef object _dispatcher
    cdef object _link
    cdef object _held
    cdef object _env
    cdef object _clock
    cdef object _start

    def __init__(self, dispatcher, held, known):
        self._known = known
        self._dispatcher = dispatcher
        self._link = dispatcher.link
        self._held = held
        self._env = dispatcher._env
        self._clock = dispatcher.clock
        self._start = dispatcher.start

    cdef bint _awake(self) except -1:
        return self._link.leading and self._link._pulse_timer is not None

    # On the caller's thread.

    def start(self, call, waiter):
        """As ``Dispatcher.start``."""
        known, dispatcher = self._known, self._dispatcher
        cdef bint acquires = type(call) is known.AcquireRequest and not call._many and not call.spec.auto_extend
        cdef bint releases = type(call) is known.ReleaseRequest and waiter is not None and (waiter.reads or call._lease.session is None)
        connection = self._link.connection
        if (not (acquires or releases) or waiter is None or call._timeout_s < known.ASK_TIMEOUT_MIN_S or connection is None
                or dispatcher.closing or not self._awake() or dispatcher._in_flight + len(dispatcher._asked) >= known.IN_FLIGHT_MAX
                or dispatcher._inbox or dispatcher._pump_scheduled or dispatcher._ready):
            return self._start(call, waiter)
        call.waiter = waiter
        cdef double now = self._clock()
        cdef double until = now
        if acquires:
            until += <double>call.spec.wait_ms / 1000
            call._wait_until, call.limit = until, until + <double>call._timeout_s
        call.deadline = until + <double>call._timeout_s
        if not self._ask(connection, call, waiter.reads, now):
            self._start(call, waiter)
        elif releases:
            self._held.remove(call._lease)

    cdef bint _ask(self, object connection, object request, bint reads, object now) except -1:
        """As ``Dispatcher.ask`` and ``NodeConnection.ask``."""
        cdef uint8_t buffer[ROOM]
        known, dispatcher = self._known, self._dispatcher
        cdef dict waiting = connection.waiting
        number = next(known.numbers)
        cdef uint8_t *end = put((number, self._link.epoch, request.operation(now)), buffer + 4, buffer + ROOM, 0)
        if end == NULL or end - buffer > <Py_ssize_t>known.ASKED_MAX_BYTES or len(waiting) > <Py_ssize_t>known.ASKED_MAX:
            return False
        write_big(buffer, end - buffer - 4, 4)
        data = PyBytes_FromStringAndSize(<char *>buffer, end - buffer)
        request.state, request.rid, request.sent_at, request.asked_among = known.ASKED, number, now, waiting
        payload = connection._stream.ask(waiting, number, request, data, known.ASK_WITHIN_MS if reads and not connection._pings else 0)
        if payload is None:
            connection.send_soon(request, data)
        if not payload:
            dispatcher._asked[request] = None
            if dispatcher.stopped or not self._awake():
                dispatcher._ensure_watched(request)
            return True
        message = whole(<const uint8_t *>PyBytes_AS_STRING(<bytes?>payload), len(payload))
        if is_ok(message) and self._is_ordinary(request, <list>message[1]):
            self._settle(request, <list>message[1])
        else:
            dispatcher._answered(connection, request, payload)
        return True

    # On the I/O thread.

    def receive(self, connection, bytes data not None):
        """As ``NodeConnection.received``."""
        cdef const uint8_t *at = <const uint8_t *>PyBytes_AS_STRING(data)
        cdef const uint8_t *end = at + PyBytes_GET_SIZE(data)
        dispatcher = self._dispatcher
        while end - at > 4 and load_u32(at) <= end - at - 4 and not connection._closed and not connection._tail:
            message = whole(at + 4, load_u32(at))
            request = (<dict>connection.waiting).get(message[0]) if is_ok(message) else None
            if request is None or request.state is not self._known.ASKED or not self._is_ordinary(request, <list>message[1]):
                break
            del connection.waiting[message[0]]
            (<dict>dispatcher._asked).pop(request, None)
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
        return (late_s <= <double>known.STALE_SHARE * remaining_s and remaining_s >= 2 * <double>known.LATE_TIMER_MIN_S
                and is_quiet(known.grant_logger))

    cdef int _settle(self, object request, list reply) except -1:
        """As ``settles`` and ``on_reply`` of both requests."""
        known, held, dispatcher = self._known, self._held, self._dispatcher
        request.state = known.DONE
        if type(request) is known.ReleaseRequest:
            self._finish(request, True)
            return 0
        request.unknown = True
        spec, token = request.spec, reply[1]
        lease = known.LeaseState(held, spec.names[0], request._acq_id, token, reply[2], spec.node_id, spec.lease_ms, False)
        lease.own_deadline = known.local_deadline(request.sent_at, reply[3])
        leases = request._leases = [lease]
        if token in held._revoked or dispatcher.closing or not self._awake():
            request._hand_over()
            return 0
        held.leases[token] = held._new[token] = lease
        if token > dispatcher.newest_number:
            dispatcher.newest_number = token
        if type(request.waiter) is known.ThreadWaiter:
            request.phase = known.DELIVERED
            self._finish(request, leases)
        else:
            request._deliver(leases)
        return 0

    cdef int _finish(self, object request, object value) except -1:
        """As ``Awaited.finish`` and ``ThreadWaiter.finish``."""
        waiter = request.waiter
        if type(waiter) is not self._known.ThreadWaiter or not waiter.reads:
            request.finish(value)
            return 0
        request.waiter = None
        waiter._value, waiter.done = value, True
        if <unsigned long>self._dispatcher.thread == <unsigned long>PyThread_get_thread_ident() and not self._dispatcher.stopped:
            self._env.call_soon(waiter._lock.release)
        else:
            waiter._lock.release()
        return 0
