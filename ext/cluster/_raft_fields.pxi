# Base classes that declare the attributes used by compiled code on every commit. Included by _peer.pyx.
#
# Declaring them as C fields avoids attribute lookups. The Python subclasses initialize and document them.


cdef class RuntimeFields:
    cdef public bint stopped
    cdef public object machine


cdef class EngineFields:
    cdef public int role
    cdef public uint64_t term
    cdef public object leader, voters
    cdef public double election_deadline


cdef class RaftLogFields:
    cdef public uint64_t commit_index, applied_index, installing, caught_up_index
    cdef public bint _applying


cdef class MembersFields:
    cdef public tuple followers, voters
    cdef public Py_ssize_t majority
    cdef public bint joined


cdef class PeerFields:
    cdef public object id, node, in_flight, transfer
    cdef public uint64_t next, match
    cdef public double connected_at, sent_at, answered
    cdef public bint connected, open, voter


cdef class ReplicationFields:
    cdef public double leading_since
    cdef public bint paused, _syncing


cdef class ElectionsFields:
    cdef public double heard_at, timeout_s


cdef class CompactionFields:
    cdef public uint64_t _compact_at
    cdef public double _loaded_max


cdef class JournalFields:
    cdef public uint64_t loaded_bytes, _old_bytes


cdef class SegmentLogFields:
    cdef public uint64_t end, settled, next_index, syncs
    cdef public uint64_t _proven, _last_content_end, _keep_from, _group_end, _group_keeps_from
    cdef public double _sync_s, _group_began_s
    cdef public list _writes, _group, _callbacks, _group_callbacks, _obsolete
    cdef public object failed


cdef class SegmentFields:
    cdef public object header, file
    cdef public uint64_t used
    cdef public bint begun


cdef class SendingClockFields:
    cdef public double last


cdef class MessageFilterFields:
    cdef public tuple _newest


cdef class LeaderTransferFields:
    cdef public object _target


cdef class MemberChangesFields:
    cdef public object current


cdef class SnapshotReceiverFields:
    cdef public object _incoming
