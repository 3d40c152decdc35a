"""The leader's side of the log: propose, send, count acknowledgements, commit."""

from __future__ import annotations

import logging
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
from tenure.cluster.storage import Entry
from tenure.core.limits import CLOCK_DRIFT

logger = logging.getLogger(__name__)

COMMAND_MIN_BYTES = 2

FIRST_ENTRY = b"\x01"
"""A new leader's first entry. Committing it commits everything before it."""


class Replication(ReplicationFields):
    """Sends each entry when it is proposed, in one encoding, to every follower that has all entries before it.

    ``Peer.next`` is optimistic: what was sent counts as received until a refusal or a new connection shows otherwise.

    Attributes:
        leading_since: when this node began to lead. It is later than everything that it had sent before.
        next_beat: when the next heartbeat is due.
        paused: nothing may be proposed, because leadership is being transferred.
        trusted: whether ``has_fresh_majority`` may be true. It ends when this leader asks another node to stand.
        silence_s: the shortest election timeout of any member: for this long each of them refuses its vote after hearing a leader.
        on_answer: called with a follower that has answered an append.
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
        self.next_beat = inf
        self.paused = False
        self.trusted = True
        self.silence_s = runtime.config.election_min_s
        self.on_answer: Callable[[Peer], None]

    @property
    def leads(self) -> bool:
        return self._engine.role == LEADER and not self._runtime.stopped

    # Proposing.

    def propose(self, command: bytes) -> int | None:
        """See ``ports.ReplicatedLog``. Raises ValueError for a command that is too short, too long or begins with the reserved byte."""
        if self._engine.role != LEADER or self._runtime.stopped or self.paused:
            return None
        if not COMMAND_MIN_BYTES <= len(command) <= ENTRY_MAX_BYTES or command[0] == RESERVED:
            raise ValueError(f"the log takes no command of {len(command)} bytes that begins with {command[:1]!r}")
        return self.append(command)

    def append(self, command: bytes) -> int:
        """Send an entry to the followers, then write it to the journal. Returns its index."""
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
        # It counts here only when it is durable here, so it can travel first.
        self._keep(command, index, term)
        return index

    def _keep(self, command: bytes, index: int, term: int) -> None:
        """Write an entry that was sent to the journal."""
        try:
            self._journal.add(command, index, term)
        except ValueError as error:
            self._runtime.stop(f"the journal of this node refuses entry {index}: {error}")
            return
        if is_member_list(command):
            self._members.appended(index, command)
        self._sync(index)

    def _sync(self, index: int) -> None:
        """Make this node's log durable while the entry travels, then count it."""
        journal = self._journal
        try:
            journal.flush()
        except OSError as error:
            # The entry was sent: whether it will be committed is unknown, and this node will not learn it.
            self._runtime.stop(f"the journal of this node cannot be written: {error}")
            return
        if journal.durable_index < index:
            # One call at a time waits, so that they do not pile up when the disk hangs.
            if not self._syncing:
                self._syncing = True
                journal.sync(self._synced)
        elif self._members.majority == 1:
            # Not during the proposal: the caller does not know its index yet.
            self._runtime.env.call_soon(self._synced)

    def _synced(self) -> None:
        self._syncing = False
        self._runtime.guard(self._commit)
        last = self._journal[-1][1]
        if self._journal.durable_index < last and self.leads:
            self._sync(last)

    def _commit(self) -> None:
        """An entry of this term that a majority holds durably is committed, and everything before it."""
        engine, log = self._engine, self._log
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
        if index > log.commit_index and journal[index - log.first][2] == engine.term:
            log.commit_index = index
            log.abreast = log.abreast or index
            log.apply()

    # Leading.

    def begin(self) -> None:
        """This node was elected."""
        # Answers to earlier messages are recognised by this time.
        self.leading_since = self._stamps.after(self._stamps.last)
        self.paused, self.trusted = False, True
        engine, last = self._engine, self._journal[-1][1]
        for peer in self._members.followers:
            peer.begin(last)
        logger.info("raft.lead node=%s term=%d last_index=%d", self._runtime.node_id, engine.term, last)
        engine.lead()
        self._journal.add(FIRST_ENTRY, last + 1, engine.term)
        for peer in self._members.followers:
            self.replicate(peer)
        self.next_beat = self._clock() + self._runtime.config.heartbeat_s
        self._sync(last + 1)

    def beat(self, now: float) -> None:
        """Send something to each follower that was sent nothing for one heartbeat, the commit index included.

        The others get a heartbeat too, unless they receive a snapshot. So if this node dies, all followers may vote at the same moment.
        """
        heartbeat_s = self._runtime.config.heartbeat_s
        connected = [peer for peer in self._members.followers if peer.connected]
        overdue = [peer for peer in connected if now - peer.sent_at >= heartbeat_s * 0.9]
        for peer in connected:
            if peer in overdue or (overdue and peer.transfer is None):
                self._remind(peer)
        # Later than now, also when nothing could be sent to someone.
        due = min([now, *(peer.sent_at for peer in connected)]) + heartbeat_s
        self.next_beat = due if due > now else now + heartbeat_s

    def _remind(self, peer: Peer) -> None:
        """Send a heartbeat that also finds out what was lost."""
        if peer.transfer is not None:
            self._snapshots.ask(peer)
        elif peer.next > self._log.first:
            self.send_append(peer, ())
        else:
            self._snapshots.begin(peer)
            if peer.transfer is None:
                # The snapshot is still being read. The follower will find that the logs do not agree, and that there is a leader.
                last_term, last = self._log.last
                peer.sent_at = self._stamps.now()
                self._send(
                    peer.id,
                    m.append_frame(self._engine.term, peer.sent_at, last, last_term, self._log.commit_index, ()),
                )

    # hazard: checkquorum
    def lost_majority(self, now: float) -> bool:
        """A leader steps down when no majority has answered for one election timeout.

        pysyncobj's isolated leader takes half a minute (R6).
        """
        since = now - self._runtime.config.election_max_s
        return self.leading_since < since and not self._members.majority_answered(since)

    def has_fresh_majority(self) -> bool:
        """Whether a majority answered something sent within the last (shortest election timeout, less drift).

        Then no other node can lead: each of that majority refuses its vote for the shortest election timeout after hearing this leader,
        and for as long after its own start. Asking a node to stand ends this for the rest of the term: votes of such an election are
        given at any time, and may come late.
        """
        if not self.leads or not self.trusted:
            return False
        return self._members.majority_answered(self._clock() - self.silence_s * (1.0 - CLOCK_DRIFT))

    # One follower.

    def connected(self, peer: Peer, hello: Hello) -> None:
        """Send what the peer lacks. What it acknowledged over an earlier connection does not count any more."""
        silence_ms = hello.info.get("silence_ms")
        if isinstance(silence_ms, int) and silence_ms / 1000.0 < self.silence_s:
            logger.warning(
                "raft.timeouts_differ node=%s peer=%s theirs_ms=%d", self._runtime.node_id, peer.id, silence_ms
            )
            self.silence_s = max(0.0, silence_ms / 1000.0)
        if self.leads and peer in self._members.followers:
            if peer.next > self._journal[-1][1]:
                self.send_append(peer, ())
            self.replicate(peer)
        self._forget_match(peer)

    # hazard: asksanew
    def _forget_match(self, peer: Peer) -> None:
        """The same member may return without the end of its log: after a power cut with ``durability="process"``, or because the last
        entries on its disk were damaged. A leader that still counts on them commits entries that are not there, and never sends them
        again (R15).
        """
        peer.match = 0

    def replicate(self, peer: Peer) -> None:
        """Send what this follower lacks, up to the limit in flight."""
        last = self._journal[-1][1]
        while peer.open and peer.next <= last and len(peer.in_flight) < APPENDS_IN_FLIGHT_MAX:
            if peer.next <= self._log.first:
                self._snapshots.begin(peer)
                return
            if peer.next < self._journal.loaded_from:
                self._load(peer)
                return
            self.send_append(peer, self._batch(peer.next))

    def _load(self, peer: Peer) -> None:
        """The follower needs entries that are only on disk. Read those of one append."""
        if not peer.loading:
            peer.loading = True
            self._journal.load(
                peer.next, APPEND_MAX_ENTRIES, APPEND_MAX_BYTES, partial(self._runtime.guard, self._loaded, peer)
            )

    def _loaded(self, peer: Peer, entries: list[Entry], error: BaseException | None) -> None:
        peer.loading = False
        if error is not None:
            self._runtime.stop(f"the journal of this node cannot be read: {error}")
        elif self.leads and peer in self._members.followers:
            # They are committed, so they are right in any term. But the follower may need others by now.
            if (
                peer.open
                and peer.next == entries[0][1] > self._log.first
                and len(peer.in_flight) < APPENDS_IN_FLIGHT_MAX
            ):
                self.send_append(peer, [(term, command) for command, _, term in entries])
            self.replicate(peer)

    def _batch(self, index: int) -> list[tuple[int, bytes]]:
        """The entries from ``index`` on that fit into one append."""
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
        prev, log = peer.next - 1, self._log
        now = self._stamps.now()
        frame = m.append_frame(
            self._engine.term, now, prev, self._journal[prev - log.first][2], log.commit_index, entries
        )
        if entries:
            peer.next += len(entries)
            peer.in_flight.append(peer.next - 1)
        peer.sent_at = now
        if not self._send(peer.id, frame):
            # The connection is closing. The next one resumes from what is known to have arrived.
            peer.open = False

    def on_ack(self, peer: Peer, message: list[Any]) -> None:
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
            if index + 1 < peer.next and not self._is_old_refusal(peer, sent):
                self._go_back(peer, index)
        elif peer.match < index < peer.next:
            self._acknowledged(peer, index)
            recount = True
        if recount and peer.match > self._log.commit_index:
            self._commit()
        if peer.open and peer.next <= self._journal[-1][1]:
            self.replicate(peer)
        self.on_answer(peer)

    # hazard: forward
    def _acknowledged(self, peer: Peer, index: int) -> None:
        """``next`` never goes back because of an acknowledgement.

        pysyncobj sets it to the entry after the acknowledged one, although later ones are in flight. They are sent again, and the
        follower cuts its log to write them (s02).
        """
        peer.matches(index)

    # hazard: backtrack
    def _is_old_refusal(self, peer: Peer, sent: float) -> bool:
        """Several appends were in flight when the first was refused. The others are refused as well, and need no new restart."""
        return sent < peer.restarted

    def _go_back(self, peer: Peer, index: int) -> None:
        """The follower refused an append: resume after ``index``."""
        peer.next = max(index, peer.match) + 1
        peer.in_flight.clear()
        peer.restarted = self._clock()
        peer.transfer = None
        peer.open = peer.connected
        if peer.next <= self._log.first:
            self._snapshots.begin(peer)
        elif peer.next > self._journal[-1][1]:
            self.send_append(peer, ())
