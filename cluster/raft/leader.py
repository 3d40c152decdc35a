"""Log replication on the leader: proposes entries, sends them, counts acknowledgments and commits."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

from tenure.cluster._peer import ReplicationFields
from tenure.cluster.platform.ports import Hello
from tenure.cluster.raft import messages as m
from tenure.cluster.raft.config import APPEND_MAX_BYTES, APPEND_MAX_ENTRIES, APPENDS_IN_FLIGHT_MAX, ENTRY_MAX_BYTES
from tenure.cluster.raft.formats import RESERVED, is_member_list
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.progress import Peer, SendingClock
from tenure.cluster.raft.pysyncobj_engine import LEADER, PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import Runtime
from tenure.cluster.raft.snapshots import SnapshotSender
from tenure.cluster.storage import INDEX, TERM, Entry
from tenure.core.limits import CLOCK_DRIFT
from tenure.runtime import logs

logger = logs.Logger(__name__)

COMMAND_MIN_BYTES = 2

FIRST_ENTRY = b"\x01"
"""The no-op entry that a new leader appends. Committing it also commits all entries from earlier terms."""


class Replication(ReplicationFields):
    """Replicates the leader's log to its followers.

    A proposed entry is encoded once and sent immediately to every follower that is up to date. Replication is
    pipelined: ``Peer.next`` assumes that every append arrives, until a rejection or a reconnect shows otherwise.

    Attributes:
        leading_since: when this node became the leader. All messages from its earlier terms have older timestamps.
        next_heartbeat: when the next heartbeat is due.
        paused: whether proposals are rejected because a leadership transfer is in progress.
        trusted: whether this leader may rely on recent responses as proof that it is still the leader (see
            ``has_fresh_majority``). Cleared when it tells another node to start an election.
        silence_s: the shortest minimum election timeout among the members. After a message from the leader, no member
            votes for at least this long.
        on_answer: called with each follower that responds to an append.
    """

    def __init__(
        self,
        runtime: Runtime,
        engine: PysyncobjEngine,
        log: RaftLog,
        members: Members,
        stamps: SendingClock,
        snapshots: SnapshotSender,
    ) -> None:
        self._runtime = runtime
        self._engine = engine
        self._log = log
        self._journal = runtime.journal
        self._members = members
        self._stamps = stamps
        self._snapshots = snapshots
        self._clock = runtime.clock
        self._send = runtime.net.send_encoded
        self._syncing = False
        self.leading_since = 0.0
        self.next_heartbeat = inf
        self.paused = False
        self.trusted = True
        self.silence_s = runtime.config.election_min_s
        self.on_answer: Callable[[Peer], None]

    @property
    def leads(self) -> bool:
        """Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        return self._engine.role == LEADER and not self._runtime.stopped

    # Appending new entries to the log.

    def propose(self, command: bytes) -> int | None:
        """See ``ports.ReplicatedLog``.

        Raises ValueError if the command is too short, is too long or starts with the reserved byte.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        if self._engine.role != LEADER or self._runtime.stopped or self.paused:
            return None
        if not COMMAND_MIN_BYTES <= len(command) <= ENTRY_MAX_BYTES or command[0] == RESERVED:
            raise ValueError(
                f"a command must be {COMMAND_MIN_BYTES} to {ENTRY_MAX_BYTES} bytes long and must not start with 0xff, "
                f"got {len(command)} bytes starting with {command[:1]!r}"
            )
        return self.append(command)

    def append(self, command: bytes) -> int:
        """Send an entry to the followers, then write it to the journal. Returns its index.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        journal = self._journal
        _, prev, prev_term = journal[-1]
        term = self._engine.term
        index: int = prev + 1
        now = self._stamps.now()
        frame = m.append_frame(term, now, prev, prev_term, self._log.commit_index, ((term, command),))
        send = self._send
        for peer in self._members.followers:
            if peer.next == index and peer.open and len(peer.in_flight) < APPENDS_IN_FLIGHT_MAX:
                peer.next = index + 1
                peer.in_flight.append(index)
                peer.sent_at = now
                send(peer.id, frame)
        # Sending before writing is safe, because the leader only counts its own copy once that is durable.
        self._write_to_journal(command, index, term)
        return index

    def _write_to_journal(self, command: bytes, index: int, term: int) -> None:
        """Write an entry to the journal after it has been sent to the followers.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        try:
            self._journal.add(command, index, term)
        except ValueError as error:
            self._runtime.stop(f"cannot append entry {index} to this node's journal: {error}")
            return
        if is_member_list(command):
            self._members.appended(index, command)
        self._sync(index)

    def _sync(self, index: int) -> None:
        """Sync the leader's log while the entry is being replicated, then try to commit the entry.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        journal = self._journal
        try:
            journal.flush()
        except OSError as error:
            # The entry was already sent, so the other nodes may still commit it after this node has stopped.
            self._runtime.stop(f"cannot write this node's journal: {error}")
            return
        if journal.durable_index < index:
            # Keep at most one sync pending, so that callbacks do not pile up if the disk stalls.
            if not self._syncing:
                self._syncing = True
                journal.sync(self._synced)
        elif self._members.majority == 1:
            # Commit after propose() has returned, because the caller needs the entry's index first.
            self._runtime.env.call_soon(self._synced)

    def _synced(self) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        self._syncing = False
        self._runtime.guard(self._commit)
        last = self._journal.last_index
        if self._journal.durable_index < last and self.leads:
            self._sync(last)

    def _commit(self) -> None:
        """Commit up to the latest entry that is durable on a majority, if that entry is from the current term.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        engine = self._engine
        log = self._log
        if engine.role != LEADER or self._runtime.stopped:
            return
        journal = self._journal
        held = [peer.match for peer in self._members.voters if peer.voter]
        held.append(journal.durable_index)
        majority = self._members.majority
        if len(held) < majority:
            return
        held.sort(reverse=True)
        index = held[majority - 1]
        if index > log.commit_index and journal[index - log.first][TERM] == engine.term:
            log.commit_index = index
            log.caught_up_index = log.caught_up_index or index
            log.apply()

    # Leadership and heartbeats.

    def begin(self) -> None:
        """Start acting as the leader after winning an election."""
        # This timestamp is used to detect responses to messages from an earlier term.
        self.leading_since = self._stamps.after(self._stamps.last)
        self.paused = False
        self.trusted = True
        engine = self._engine
        last = self._journal.last_index
        for peer in self._members.followers:
            peer.begin(last)
        log = logger.info if self._members.followers else logger.debug
        log("raft.lead node=%s term=%d last_index=%d", self._runtime.node_id, engine.term, last)
        engine.lead()
        self._journal.add(FIRST_ENTRY, last + 1, engine.term)
        for peer in self._members.followers:
            self.replicate(peer)
        self.next_heartbeat = self._clock() + self._runtime.config.heartbeat_s
        self._sync(last + 1)

    def send_heartbeats(self, now: float) -> None:
        """Send heartbeats with the commit index if any follower has not been sent a message for one interval.

        The heartbeat also goes to the other followers, except those receiving a snapshot. This keeps their timers
        aligned, so that they can all vote at the same time if the leader dies.
        """
        heartbeat_s = self._runtime.config.heartbeat_s
        connected = [peer for peer in self._members.followers if peer.connected]
        overdue = [peer for peer in connected if now - peer.sent_at >= heartbeat_s * 0.9]
        for peer in connected:
            if peer in overdue or (overdue and peer.transfer is None):
                self._send_heartbeat(peer)
        # Keep the next heartbeat in the future, even if nothing could be sent to some follower.
        due = min([now, *(peer.sent_at for peer in connected)]) + heartbeat_s
        self.next_heartbeat = due if due > now else now + heartbeat_s

    def _send_heartbeat(self, peer: Peer) -> None:
        """Send a heartbeat. The follower's response also reveals whether earlier messages were lost."""
        if peer.transfer is not None:
            self._snapshots.query_progress(peer)
        elif peer.next > self._log.first:
            self.send_append(peer, ())
        else:
            self._snapshots.begin(peer)
            if peer.transfer is None:
                # The snapshot is still being read from disk. The follower will reject this append, but it resets the
                # follower's election timer.
                last_term, last = self._log.last
                peer.sent_at = self._stamps.now()
                self._send(
                    peer.id,
                    m.append_frame(self._engine.term, peer.sent_at, last, last_term, self._log.commit_index, ()),
                )

    # Safeguard "check_quorum": a leader that is cut off from the majority steps down.
    def lost_majority(self, now: float) -> bool:
        """Return whether the leader must step down because no majority responded for an election timeout.

        This is etcd's CheckQuorum. In pysyncobj, an isolated leader only steps down after 30 seconds.
        """
        since = now - self._runtime.config.election_max_s
        return self.leading_since < since and not self._members.majority_answered(since)

    def has_fresh_majority(self) -> bool:
        """Return whether a majority confirmed this leader so recently that no other leader can exist.

        A majority must have responded to a message sent within the minimum election timeout, reduced by the allowed
        clock drift. Each of those nodes withholds its vote for that timeout after a message from the leader, and also
        after a restart. Once this leader has sent TIMEOUT_NOW, the result is False for the rest of the term, because
        nodes vote in such an election at any time, and the votes may be delayed.
        """
        if not self.leads or not self.trusted:
            return False
        return self._members.majority_answered(self._clock() - self.silence_s * (1.0 - CLOCK_DRIFT))

    # Replicating to one follower.

    def connected(self, peer: Peer, hello: Hello) -> None:
        """Resume replication to a peer that has connected, and discard what it acknowledged before."""
        silence_ms = hello.info.get("silence_ms")
        if isinstance(silence_ms, int) and silence_ms / 1000.0 < self.silence_s:
            logger.warning(
                "raft.timeouts_differ node=%s peer=%s ours_s=%g theirs_s=%g hint=give all nodes one election timeout",
                self._runtime.node_id, peer.id, self._runtime.config.election_min_s, silence_ms / 1000,
            )  # fmt: skip
            self.silence_s = max(0.0, silence_ms / 1000.0)
        if self.leads and peer in self._members.followers:
            if peer.next > self._journal.last_index:
                self.send_append(peer, ())
            self.replicate(peer)
        self._forget_match(peer)

    # Safeguard "reset_match_index": entries that a follower lost in a crash do not count as replicated.
    def _forget_match(self, peer: Peer) -> None:
        """Reset the match index, because a member can reconnect without the last entries it acknowledged.

        This happens after a power failure with ``durability="process"``, or if the end of its journal was damaged. A
        leader that kept the old match index would commit entries that the follower does not have, and would never send
        them again.
        """
        peer.match = 0

    def replicate(self, peer: Peer) -> None:
        """Send the entries that this follower is missing, up to APPENDS_IN_FLIGHT_MAX appends.

        Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        last = self._journal.last_index
        while peer.open and peer.next <= last and len(peer.in_flight) < APPENDS_IN_FLIGHT_MAX:
            if peer.next <= self._log.first:
                self._snapshots.begin(peer)
                return
            if peer.next < self._journal.loaded_from:
                self._load(peer)
                return
            self.send_append(peer, self._batch(peer.next))

    def _load(self, peer: Peer) -> None:
        """Read the next entries from disk, for a follower that needs entries that are no longer in memory."""
        if not peer.loading:
            peer.loading = True
            self._journal.load(
                peer.next, APPEND_MAX_ENTRIES, APPEND_MAX_BYTES, partial(self._runtime.guard, self._loaded, peer)
            )

    def _loaded(self, peer: Peer, entries: list[Entry], error: BaseException | None) -> None:
        peer.loading = False
        if error is not None:
            self._runtime.stop(f"cannot read this node's journal: {error}")
        elif self.leads and peer in self._members.followers:
            # The entries are committed, so they are valid in any term, but the follower may need different ones by now.
            if (
                peer.open
                and peer.next == entries[0][INDEX] > self._log.first
                and len(peer.in_flight) < APPENDS_IN_FLIGHT_MAX
            ):
                self.send_append(peer, [(term, command) for command, _, term in entries])
            self.replicate(peer)

    def _batch(self, index: int) -> list[tuple[int, bytes]]:
        """Return as many entries, starting at ``index``, as fit in one append."""
        start = index - self._log.first
        entries: list[tuple[int, bytes]] = []
        size = 0
        for command, _, term in self._journal[start : start + APPEND_MAX_ENTRIES]:
            entries.append((term, command))
            size += len(command)
            if size >= APPEND_MAX_BYTES:
                break
        return entries

    def send_append(self, peer: Peer, entries: list[tuple[int, bytes]] | tuple[()]) -> None:
        prev = peer.next - 1
        log = self._log
        now = self._stamps.now()
        frame = m.append_frame(
            self._engine.term, now, prev, self._journal[prev - log.first][TERM], log.commit_index, entries
        )
        if entries:
            peer.next += len(entries)
            peer.in_flight.append(peer.next - 1)
        peer.sent_at = now
        if not self._send(peer.id, frame):
            # The connection is closing. After a reconnect, replication resumes from the last acknowledged entry.
            peer.open = False

    def on_ack(self, peer: Peer, message: list[Any]) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        _, _, sent, index, agreed, voter = message
        if self._engine.role != LEADER:
            return
        if sent > peer.answered:
            peer.answered = sent
        recount = voter and not peer.voter
        if recount:
            logger.info("raft.voter node=%s peer=%s match=%d", self._runtime.node_id, peer.id, peer.match)
        peer.voter = voter
        if not agreed:
            if index + 1 < peer.next and not self._is_stale_rejection(peer, sent):
                self._rewind(peer, index)
        elif peer.match < index < peer.next:
            self._acknowledged(peer, index)
            recount = True
        if recount and peer.match > self._log.commit_index:
            self._commit()
        if peer.open and peer.next <= self._journal.last_index:
            self.replicate(peer)
        self.on_answer(peer)

    # Safeguard "no_rewind": an acknowledgment does not cause entries in flight to be sent again.
    def _acknowledged(self, peer: Peer, index: int) -> None:
        """Advance the follower's match index without changing its next index.

        pysyncobj resets the next index to the entry after the acknowledged one, even if later entries are in flight.
        Those entries are then sent twice, and the follower truncates its log to write them again.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        peer.matches(index)

    # Safeguard "conflict_backtracking": outdated rejections cannot restart replication over and over.
    def _is_stale_rejection(self, peer: Peer, sent: float) -> bool:
        """Return whether the rejected append was sent before replication last restarted from an earlier index.

        When a follower rejects one append, it also rejects the others in flight, and those rejections can be ignored.
        """
        return sent < peer.restarted

    def _rewind(self, peer: Peer, index: int) -> None:
        """Resume replication after ``index``, because the follower rejected an append."""
        peer.next = max(index, peer.match) + 1
        peer.in_flight.clear()
        peer.restarted = self._clock()
        peer.transfer = None
        peer.open = peer.connected
        if peer.next <= self._log.first:
            self._snapshots.begin(peer)
        elif peer.next > self._journal.last_index:
            self.send_append(peer, ())
