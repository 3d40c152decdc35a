# Base classes with the attributes that compiled code needs for every commit. Included by _wire.pyx.
#
# It reaches them here without a look-up by name. The classes in Python set them, and say what they mean.


cdef class ServerFields:
    cdef public object table, _sweep_timer
    cdef public int64_t _sweep_ms
    cdef public bint _knows_cluster


cdef class BatcherFields:
    cdef public Batch _flying
    cdef public object _index, _term
    cdef public list _afterwards
    cdef public bint _scheduled, _alone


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
