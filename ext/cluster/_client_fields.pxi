# Base classes with the attributes that compiled code needs for every call, and what it knows of Python's side. Included by _client.pyx.
#
# It reaches them here without a look-up by name. The classes in Python set them, and say what they mean.


cdef class DispatcherFields:
    cdef public bint closing, stopped, forked, _pump_scheduled
    cdef public unsigned long thread
    cdef public Py_ssize_t _in_flight
    cdef public object newest_number, _inbox, _ready, _ready_anywhere, _ids
    cdef public dict _asked


cdef class NodeConnectionFields:
    cdef public bint _closed
    cdef public double heard_at
    cdef public long long _flushes, _woken_after
    cdef public object _stream
    cdef public dict waiting, _pings
    cdef public list _out
    cdef public bytes _tail


cdef class LeaderLinkFields:
    cdef public NodeConnectionFields connection
    cdef public bint leading
    cdef public object epoch, _pulse_timer


cdef class HeldLeasesFields:
    cdef public dict leases, _new
    cdef public object guard, _revoked


cdef class LeaseFields:
    cdef public object owner, name, acq_id, token, slot, node_id, lease_ms, longest_ms, session, renew, reason, detail, timer, callbacks
    cdef public double own_deadline, renewed_at
    cdef public bint auto_extend, told, given_back, warned
    cdef public Py_ssize_t warnings


cdef class HandleFields:
    cdef public object _client
    cdef public LeaseFields _state

    def __del__(self):
        # Not in Python, which would run a signal's handler here and ignore its exception. An interrupted ``__init__`` leaves no state.
        if self._state is not None and self._state.auto_extend and not self._state.reason:
            self._dropped()


cdef class ThreadWaiterFields:
    cdef public object _soon, _lock, _value, _error
    cdef public bint reads, done


@cython.final
cdef class Known:
    """Classes, functions and constants of the reference, as ``cluster/client/ordinary.py`` names them."""

    cdef public object AcquireRequest, AcquireSpec, ReleaseRequest, LeaseState, ThreadWaiter, Outcome
    cdef public object allocate_lock, checked_numbers, is_valid_name, running_loop, numbers, grant_logger, release_logger
    cdef public object ASKED, DONE, WAITING, DELIVERED, RELEASED, REVOKED, ALIVE_CHECK_S, ASK_WITHIN_MS
    cdef public double ASK_TIMEOUT_MIN_S, CLOCK_DRIFT, LATE_TIMER_MIN_S, MARGIN_S, STALE_SHARE
    cdef public Py_ssize_t ASKED_MAX, ASKED_MAX_BYTES, IN_FLIGHT_MAX

    def __init__(self, **known):
        for name, value in known.items():
            setattr(self, name, value)


cdef extern from *:
    """
    static PyObject *new_blank(PyObject *type, PyObject *arguments) {
        return ((PyTypeObject *)type)->tp_new((PyTypeObject *)type, arguments, NULL);
    }
    """
    # ``type.__new__(type, *arguments)``: the caller does what ``__init__`` would.
    object new_blank(object type, tuple arguments)
