# The fast path for replicating one entry in a Raft node. Included by _peer.pyx.

cdef enum:
    LEADER = 2
    RESERVED = 0xff


@cython.final
cdef class FastPath:
    """Compiled ``Replication``, ``FollowerLog`` and ``RaftLog`` code for the common case of a single entry.

    This class operates on the state of those objects and keeps none of its own. Each method checks for the common case
    and otherwise falls back to the Python code, which is the reference implementation. Both versions must send the same
    bytes and produce the same state.

    Args:
        parts: the components of a ``RaftNode``, by attribute name.
        otherwise: the fallback for frames that this class does not handle.
        command_max, in_flight_max: the limits from ``cluster/raft/config.py``.
    """

    cdef RuntimeFields _runtime
    cdef EngineFields _engine
    cdef RaftLogFields _log
    cdef MembersFields _members
    cdef SendingClockFields _stamps
    cdef MessageFilterFields _filter
    cdef ElectionsFields _elections
    cdef object _follower
    cdef ReplicationFields _leader
    cdef LeaderTransferFields _transfer
    cdef MemberChangesFields _changes
    cdef SnapshotReceiverFields _receiver
    cdef CompactionFields _compaction
    cdef JournalFields _journal
    cdef FastJournal _disk
    cdef object _clock
    cdef object _send
    cdef object _otherwise
    cdef list _entries
    cdef dict _peers
    cdef Py_ssize_t _command_max
    cdef Py_ssize_t _in_flight_max

    def __init__(self, dict parts not None, object otherwise, Py_ssize_t command_max, Py_ssize_t in_flight_max):
        self._runtime = parts["_runtime"]
        self._engine = parts["_engine"]
        self._log = parts["_log"]
        self._members = parts["_members"]
        self._filter = parts["_filter"]
        self._elections = parts["_elections"]
        self._follower = parts["_follower"]
        self._leader = parts["_leader"]
        self._transfer = parts["_transfer"]
        self._changes = parts["_changes"]
        self._receiver = parts["_receiver"]
        self._compaction = parts["_compaction"]
        self._stamps = self._leader._stamps
        self._journal = self._runtime.journal
        self._disk = FastJournal(self._journal, self._runtime.clock)
        self._clock = self._runtime.clock
        self._send = self._runtime.net.send_encoded
        self._otherwise = otherwise
        self._entries = self._journal._entries
        self._peers = self._members.peers
        self._command_max = command_max
        self._in_flight_max = in_flight_max

    def propose(self, bytes command not None):
        """Compiled equivalent of ``Replication.propose``."""
        cdef Py_ssize_t size = PyBytes_GET_SIZE(command)
        if (size < 2 or size > self._command_max or <uint8_t>PyBytes_AS_STRING(command)[0] == RESERVED
                or self._engine.role != LEADER or self._runtime.stopped or self._leader.paused):
            return self._leader.propose(command)
        cdef tuple last = <tuple>self._entries[len(self._entries) - 1]
        cdef uint64_t prev = last[1]
        cdef uint64_t index = prev + 1
        cdef double now = self._clock()
        if now < self._stamps.last:
            now = self._stamps.last
        else:
            self._stamps.last = now
        term = self._engine.term
        cdef bytes frame = append_frame(term, now, prev, last[2], self._log.commit_index, ((term, command),))
        cdef PeerFields peer
        for peer in self._members.followers:
            if peer.next == index and peer.open and len(peer.in_flight) < self._in_flight_max:
                peer.next = index + 1
                peer.in_flight.append(index)
                peer.sent_at = now
                self._send(peer.id, frame)
        leader = self._leader
        try:
            added = self._disk.add(command, index, term)
        except OSError:
            leader._sync(index)  # The Python code gets the same OSError and handles it.
            return index
        if not added:
            leader._write_to_journal(command, index, term)
        elif self._disk.synced:
            if not leader._syncing:
                leader._syncing = True
                self._disk.sync(self._synced)
        elif self._members.majority == 1:
            self._runtime.env.call_soon(self._synced)
        return index

    def _synced(self):
        """Compiled equivalent of ``Replication._synced``."""
        leader = self._leader
        leader._syncing = False
        if self._engine.role != LEADER or self._runtime.stopped:
            return
        try:
            self._commit()
        except Exception as error:
            self._runtime.guard(_raise, error)
        cdef uint64_t last = (<tuple>self._entries[len(self._entries) - 1])[1]
        if self._disk.durable_index() < last and leader.leads:
            leader._sync(last)

    def on_frame(self, str peer_id not None, bytes payload not None):
        """Compiled equivalent of ``RaftNode._on_frame``."""
        cdef Cursor c
        cdef bint done = False
        c.at = <const uint8_t *>PyBytes_AS_STRING(payload)
        c.end = c.at + PyBytes_GET_SIZE(payload)
        cdef PeerFields peer = self._peers.get(peer_id)
        if left(&c) > 2 and peer is not None and peer.connected and not self._runtime.stopped:
            c.at += 2
            try:
                if c.at[-1] == APPEND and c.at[-2] == 0x97:
                    done = self._on_append(peer, &c)
                elif c.at[-1] == ACK and c.at[-2] == 0x96:
                    done = self._on_ack(peer, &c)
            except Exception as error:
                self._runtime.guard(_raise, error)
                return
        if not done:
            self._otherwise(peer_id, payload)

    cdef bint _on_append(self, PeerFields peer, Cursor *c) except -1:
        """Handle an append from the current leader that adds one entry to the log. Returns False for other appends."""
        cdef uint64_t term
        cdef uint64_t prev
        cdef uint64_t prev_term
        cdef uint64_t commit
        cdef uint64_t entry_term
        cdef uint32_t count
        cdef object sent
        cdef object command
        if not read_uint(c, &term):
            return False
        sent = read_float(c)
        if (sent is None or not read_uint(c, &prev) or not read_uint(c, &prev_term) or not read_uint(c, &commit)
                or not read_array(c, &count) or count != 1 or not read_array(c, &count) or count != 2
                or not read_uint(c, &entry_term)):
            return False
        command = read_bytes(c)
        if (
            command is None or c.at != c.end or not PyBytes_GET_SIZE(command)
            or <uint8_t>PyBytes_AS_STRING(command)[0] == RESERVED
        ):
            return False
        cdef tuple last = <tuple>self._entries[len(self._entries) - 1]
        engine = self._engine
        log = self._log
        if (term != engine.term or engine.leader is not peer.node or prev != <uint64_t>last[1]
                or prev_term != <uint64_t>last[2]
                or log.installing or not log.caught_up_index or not self._members.joined):
            return False
        cdef tuple newest = self._filter._newest
        if term < <uint64_t>newest[0] or term == <uint64_t>newest[0] and <double>sent < <double>newest[1]:
            return False
        self._filter._newest = (term, sent)
        cdef double now = self._clock()
        self._elections.heard_at = now
        engine.election_deadline = now + self._elections.timeout_s
        cdef uint64_t index = prev + 1
        self._write_to_journal(peer, term, sent, command, index, entry_term)
        if commit > index:
            commit = index
        if commit > log.commit_index:
            log.commit_index = commit
            self._apply(commit)
        return True

    cdef bint _on_ack(self, PeerFields peer, Cursor *c) except -1:
        """Handle an acknowledgment that advances a voter's match index. Returns False for other acknowledgments."""
        cdef uint64_t term
        cdef uint64_t index
        cdef object sent
        if not read_uint(c, &term):
            return False
        sent = read_float(c)
        if sent is None or not read_uint(c, &index) or left(c) != 2 or c.at[0] != 0xc3 or c.at[1] != 0xc3:
            return False
        leader = self._leader
        if (self._engine.role != LEADER or term != self._engine.term or not peer.voter or peer.transfer is not None
                or <double>sent < leader.leading_since or <double>sent < peer.connected_at
                or index <= peer.match or index >= peer.next):
            return False
        if <double>sent > peer.answered:
            peer.answered = sent
        peer.match = index
        in_flight = peer.in_flight
        while in_flight and <uint64_t>in_flight[0] <= index:
            in_flight.popleft()
        if index > self._log.commit_index:
            self._commit()
        if peer.open and peer.next <= <uint64_t>(<tuple>self._entries[len(self._entries) - 1])[1]:
            leader.replicate(peer)
        if self._transfer._target is not None or self._changes.current is not None:
            leader.on_answer(peer)
        return True

    cdef int _write_to_journal(
        self, PeerFields peer, uint64_t term, object sent, bytes command, uint64_t index, uint64_t entry_term
    ) except -1:
        """Compiled equivalent of ``Journal.add`` and ``FollowerLog.acknowledge``."""
        try:
            added = self._disk.add(command, index, entry_term)
        except OSError:
            self._follower.acknowledge(peer, term, sent, index)  # This gets the same OSError and handles it.
            return 0
        if not added:
            self._journal.add(command, index, entry_term)
            self._follower.acknowledge(peer, term, sent, index)
        elif self._disk.synced:
            self._disk.sync(partial(self._acknowledge, peer, term, sent, index, peer.connected_at))
        else:
            self._send(peer.id, ack_frame(term, sent, index, True, True))
        return 0

    def _acknowledge(self, PeerFields peer not None, uint64_t term, sent, index, double connected_at):
        """Compiled equivalent of the sync callback in ``FollowerLog.acknowledge``, for a node that has joined."""
        engine = self._engine
        if (
            term == engine.term and engine.leader is peer.node and connected_at == peer.connected_at
            and not self._runtime.stopped
        ):
            try:
                self._send(peer.id, ack_frame(term, sent, index, True, self._members.joined))
            except Exception as error:
                self._runtime.guard(_raise, error)

    cdef int _commit(self) except -1:
        """Compiled equivalent of ``Replication._commit``."""
        cdef uint64_t durable = self._disk.durable_index()
        cdef uint64_t index = durable if self._majority_has(durable, durable) else 0
        cdef PeerFields peer
        for peer in self._members.voters:
            if peer.voter and peer.match > index and self._majority_has(peer.match, durable):
                index = peer.match
        log = self._log
        if index > log.commit_index and self._disk.entry(index)[2] == self._engine.term:
            log.commit_index = index
            log.caught_up_index = log.caught_up_index or index
            self._apply(index)
        return 0

    cdef bint _majority_has(self, uint64_t index, uint64_t durable) except -1:
        cdef Py_ssize_t count = durable >= index
        cdef PeerFields peer
        for peer in self._members.voters:
            count += peer.voter and peer.match >= index
        return count >= self._members.majority

    cdef int _apply(self, uint64_t index) except -1:
        """Compiled equivalent of ``RaftLog.apply``, called when the commit index has just advanced to ``index``."""
        log = self._log
        cdef tuple entry = self._disk.entry(index)
        cdef bytes command = <bytes>entry[0]
        if (log._applying or self._runtime.stopped or index != log.applied_index + 1
                or PyBytes_GET_SIZE(command) < 2 or <uint8_t>PyBytes_AS_STRING(command)[0] == RESERVED):
            log.apply()
            return 0
        log._applying = True
        try:
            try:
                self._runtime.machine.apply(entry[1], entry[2], command)
            except Exception as error:
                log._apply_failed(index, entry[2], error)
            log.applied_index = index
        finally:
            log._applying = False
        cdef uint64_t loaded = self._journal.loaded_bytes
        if (log.commit_index != index or self._receiver._incoming is not None or loaded > self._compaction._loaded_max
                or loaded + self._journal._old_bytes >= self._compaction._compact_at):
            # This also applies any entries that were committed in the meantime.
            log.apply()
        return 0


def _raise(error):
    raise error
