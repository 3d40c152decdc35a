# Base classes that declare the attributes used by compiled code on every commit. Included by _wire.pyx.
#
# Declaring them as C fields avoids attribute lookups. The Python subclasses initialize and document them.


cdef class ServerFields:
    cdef public object table, _sweep_timer
    cdef public int64_t _sweep_ms
    cdef public bint _knows_cluster


cdef class BatcherFields:
    cdef public Batch _in_flight
    cdef public object _index, _term
    cdef public list _waiting_callbacks
    cdef public bint _scheduled, _last_batch_was_single


cdef class ClusterClockFields:
    cdef public int64_t _last_ms, _base_ms
    cdef public double _last_at, _base_at


cdef class EventHistoryFields:
    cdef public object clock, next
    cdef public list _batches
    cdef public Py_ssize_t _bytes


cdef class ClientConnectionFields:
    cdef public FrameReader reader
    cdef public object connection
    cdef public Py_ssize_t _frames_bytes, _unread_bytes
    cdef public bint _noted


cdef class WaitQueuesFields:
    cdef public Py_ssize_t count


cdef class RequestHandlerFields:
    cdef public Py_ssize_t revocations


cdef class WatchHandlerFields:
    cdef public object _groups, _due
