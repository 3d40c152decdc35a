"""Log replication on a follower: checks the leader's entries, appends them, syncs them and acknowledges them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from tenure.cluster.raft import messages as m
from tenure.cluster.raft.elections import Elections
from tenure.cluster.raft.formats import is_member_list
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import Runtime
from tenure.cluster.storage import TERM
from tenure.runtime import logs

logger = logs.Logger(__name__)


class FollowerLog:
    """Appends the leader's entries to this node's log.

    An index is only acknowledged once the log is durable and matches the leader's up to that index.

    Attributes:
        on_progress: called after entries were appended, committed or made durable.
    """

    def __init__(
        self, runtime: Runtime, engine: PysyncobjEngine, log: RaftLog, members: Members, elections: Elections
    ) -> None:
        self._runtime = runtime
        self._engine = engine
        self._log = log
        self._journal = runtime.journal
        self._members = members
        self._elections = elections
        self._clock = runtime.clock
        self._send = runtime.net.send_encoded
        self.on_progress: Callable[[], None]

    def on_append(self, peer: Peer, message: list[Any]) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        _, term, sent, prev, prev_term, commit, entries = message
        if not self.accept_leader(peer, term, sent):
            return
        if self._log.installing:
            self.answer(peer, sent, 0, True)
            return
        journal = self._journal
        _, last, last_term = journal[-1]
        if prev == last and prev_term == last_term:
            for entry_term, command in entries:
                last += 1
                journal.add(command, last, entry_term)
                if is_member_list(command):
                    self._members.appended(last, command)
            agreed: int | None = last
        else:
            agreed = self._merge_entries(prev, prev_term, entries)
        if agreed is None:
            self.answer(peer, sent, self._resume_after(term, prev), False)
            self.learn_commit(commit, self._log.commit_index)
            return
        if entries:
            self.acknowledge(peer, term, sent, agreed)
        else:
            # Respond to a heartbeat without waiting for the disk, and acknowledge only what is already durable.
            self.answer(peer, sent, min(agreed, self._log.durable_index), True)
        self.learn_commit(commit, agreed)
        self.on_progress()

    def accept_leader(self, peer: Peer, term: int, sent: float) -> bool:
        """Return whether ``peer`` is the current leader, and reset the election timer if it is.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        engine = self._engine
        elections = self._elections
        if term != engine.term or engine.leader is not peer.node:
            if term < engine.term:
                self._reject_stale_leader(peer, sent)
                return False
            elections.follow(peer, term)
            if self._runtime.stopped:
                return False
        now = self._clock()
        elections.heard_at = now
        engine.election_deadline = now + elections.timeout_s
        return True

    # Safeguard "step_down": a deposed leader does not keep acting as the leader.
    def _reject_stale_leader(self, peer: Peer, sent: float) -> None:
        """Send the current term to a stale leader, so that it steps down. pysyncobj would not respond."""
        self.answer(peer, sent, self._log.commit_index, False)

    # Safeguard "keep_matching_entries": a delayed append cannot delete acknowledged entries.
    def _merge_entries(self, prev: int, prev_term: int, entries: Sequence[Any]) -> int | None:
        """Merge entries that do not directly follow the end of the log, removing only those that conflict.

        This follows section 5.3 of the Raft paper. pysyncobj instead removes everything after ``prev``, including
        matching entries that were already acknowledged, so a delayed append can delete committed entries from the only
        follower that has them.

        Returns:
            The index up to which the logs now match, ``prev + len(entries)``, or None if they do not match at ``prev``.
        """
        journal = self._journal
        first = self._log.first
        through = prev + len(entries)
        if prev < first:
            # The first entry and everything before it are committed, so they match the log of any leader.
            if through <= first:
                return through
            entries = entries[first - prev :]
            prev = first
            prev_term = journal[0][TERM]
        last = journal.last_index
        if prev > last or journal[prev - first][TERM] != prev_term:
            return None
        index = prev
        for at, (term, _) in enumerate(entries):
            index += 1
            if index <= last and journal[index - first][TERM] == term:
                continue
            if index <= last:
                self._truncate(index)
            for offset, (new_term, command) in enumerate(entries[at:]):
                journal.add(command, index + offset, new_term)
                if is_member_list(command):
                    self._members.appended(index + offset, command)
            break
        return through

    def _truncate(self, index: int) -> None:
        """Remove the entry at ``index`` and all later entries, because they conflict with the leader's log."""
        if index <= self._log.commit_index:
            self._runtime.stop(f"the Raft leader's log conflicts with the committed entry at index {index}")
            raise AssertionError(f"conflict with committed entry {index}")
        logger.info(
            "raft.log_truncated node=%s from=%d last=%d", self._runtime.node_id, index, self._journal.last_index
        )
        self._journal.deleteEntriesFrom(index - self._log.first)
        self._members.cut(index)

    # Safeguard "conflict_backtracking": a log conflict cannot cause an endless loop of rejected appends.
    def _resume_after(self, term: int, prev: int) -> int:
        """After a mismatch at ``prev``, return an index at which the logs are certain to match.

        The leader of ``term`` resumes replication after that index. pysyncobj instead moves back one entry on a
        conflict and forward to the end of the log on a gap, which loops forever when two appends are in flight.
        """
        _, last, last_term = self._journal[-1]
        # Entries from the leader's own term always match its log, and so do committed entries.
        if last < prev and last_term == term:
            return int(last)
        return self._log.commit_index

    def learn_commit(self, leader_commit: int, verified: int) -> None:
        """Advance the commit index. ``verified`` is the index up to which the logs are known to match.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        log = self._log
        index = self._verified_commit_index(leader_commit, verified)
        # While a snapshot is being installed, the commit index can be beyond the end of the journal.
        if not log.caught_up_index and index == leader_commit and log.first <= index <= self._journal.last_index:
            log.caught_up_index = index if log.term_at(index) == self._engine.term else 0
        if index > log.commit_index:
            log.commit_index = index
            log.apply()

    # Safeguard "commit_verified_only": entries that may differ from the leader's are never committed.
    def _verified_commit_index(self, leader_commit: int, verified: int) -> int:
        """Limit the leader's commit index to the entries that are known to match the leader's log.

        When pysyncobj receives a snapshot chunk, it uses its own last index instead, which may cover entries that no
        other node has. A former leader then applies its uncommitted commands and reports success.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        return leader_commit if leader_commit < verified else verified

    def acknowledge(self, peer: Peer, term: int, sent: float, index: int) -> None:
        """Send an acknowledgment once all entries up to ``index`` are durable.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        journal = self._journal
        try:
            journal.flush()
        except OSError as error:
            self._runtime.stop(f"cannot write this node's journal: {error}")
            return
        if journal.durable_index >= index:
            self.answer(peer, sent, index, True)
            return
        connected_at = peer.connected_at

        def synced() -> None:
            # A leader only appends to its log, so the entries still match if the leader and term are unchanged.
            if (
                term == self._engine.term
                and self._engine.leader is peer.node
                and connected_at == peer.connected_at
                and not self._runtime.stopped
            ):
                self.answer(peer, sent, index, True)
                self.on_progress()

        journal.sync(lambda: self._runtime.guard(synced))

    def answer(self, peer: Peer, sent: float, index: int, agreed: bool) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        self._send(peer.id, m.ack_frame(self._engine.term, sent, index, agreed, self._members.acknowledges()))
