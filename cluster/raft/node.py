"""The Raft node: connects the components, runs the timer, and provides the interface for the server and network."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import Any, Final

from tenure.cluster._peer import FastPath
from tenure.cluster.platform.compiled import uses_fast_path
from tenure.cluster.platform.ports import Env, Hello, PeerNetwork, StateMachine
from tenure.cluster.protocol.limits import FORMAT_LEVEL, NO_LEADER_WARNING_S
from tenure.cluster.protocol.status import MemberStatus, NodeStatus
from tenure.cluster.raft import messages as m
from tenure.cluster.raft import snapshots
from tenure.cluster.raft.config import APPENDS_IN_FLIGHT_MAX, ENTRY_MAX_BYTES, RaftConfig
from tenure.cluster.raft.elections import Elections
from tenure.cluster.raft.follower import FollowerLog
from tenure.cluster.raft.formats import MemberList
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.leader_transfer import LeaderTransfer
from tenure.cluster.raft.member_changes import MemberChanges
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.membership import Membership, check_directory
from tenure.cluster.raft.message_filter import MessageFilter
from tenure.cluster.raft.progress import Peer, SendingClock
from tenure.cluster.raft.pysyncobj_engine import CANDIDATE, LEADER, PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import DISK_FAILED, Runtime
from tenure.cluster.raft.snapshots import Compaction, SnapshotReceiver, SnapshotSender
from tenure.cluster.raft.stalls import Sample
from tenure.cluster.storage import Storage
from tenure.runtime import logs
from tenure.runtime.env import Timer

logger = logs.Logger(__name__)

TIMER_LATE_S: Final = 0.02
LATE_ROUNDS_MAX: Final = 4
SEAL_S: Final = 1.0
"""Minimum interval between two seal records. The journal writes these to mark the preceding entries as durable."""


class RaftNode:
    """Implements ``ports.ReplicatedLog``. All methods run on the event loop of ``env``."""

    def __init__(
        self,
        env: Env,
        config: RaftConfig,
        storage: Storage,
        machine: StateMachine,
        net: PeerNetwork,
        fatal: Callable[[str], None],
    ) -> None:
        """Load the node's state from storage. No messages are sent until ``start`` is called.

        ``fatal`` is called once, with the reason, if the node has to stop.

        Raises:
            StorageDamaged: the log and the snapshot are inconsistent, or the state machine cannot load the snapshot.
        """
        self._fatal = fatal
        self._announced: tuple[bool, int, str | None] = (False, 0, None)
        self._started = False
        self._elections_held = False
        self._timer: Timer | None = None
        self._timer_at = inf
        self._late_rounds = self._pauses = 0
        self._was_stalled = False
        self._pause_s = 0.0
        self._sealed_at = self._leader_seen_at = self._reported_since = -inf
        check_directory(storage.meta, config)
        runtime = self._runtime = Runtime(env, config, storage, machine, net)
        runtime.on_stop = self._stopped
        runtime.update_role = self._update_role
        runtime.arm_timer = self._arm_timer
        applied, listed = snapshots.restore(runtime)
        members = self._members = Members(runtime, listed)
        members.disconnect = self._disconnected
        engine = self._engine = PysyncobjEngine(
            runtime, config.node_id, storage.journal, env.clock, (config.election_min_s, config.election_max_s)
        )
        log = self._log = RaftLog(runtime, applied)
        storage.journal.on_error = lambda error: runtime.stop(DISK_FAILED.format(error))
        stamps = SendingClock(env.clock)
        self._elections = Elections(runtime, engine, log, members)
        self._follower = FollowerLog(runtime, engine, log, members, self._elections)
        self._sender = SnapshotSender(runtime, engine, log, members, stamps)
        self._receiver = SnapshotReceiver(runtime, engine, log, members, self._follower)
        self._compaction = Compaction(runtime, log, members, self._sender)
        self._leader = Replication(runtime, engine, log, members, stamps, self._sender)
        self._membership = Membership(runtime, engine, log, members, self._elections, self._leader)
        self._transfer = LeaderTransfer(runtime, engine, members, self._leader)
        self._changes = MemberChanges(runtime, engine, log, members, self._membership, self._leader, self._transfer)
        self._filter = MessageFilter(engine, self._leader)
        self._connect_parts(log, members, net)

    def _connect_parts(self, log: RaftLog, members: Members, net: PeerNetwork) -> None:
        log.on_members = self._members_applied
        log.on_applied = self._entries_applied
        self._follower.on_progress = self._membership.join_if_admitted
        self._leader.on_answer = self._follower_answered
        self._handlers = self._handlers_by_kind()
        self.replays = log.replays
        self.has_fresh_majority = self._leader.has_fresh_majority
        self.transfer_leadership = self._transfer.request
        self.change_members = self._changes.request
        self.cancel_change = self._changes.cancel
        self.resize = self._changes.resize
        self.involves = self._changes.involves
        self.rejection_reason = self._membership.rejection_reason
        self.removal_reported = self._membership.removal_reported
        self.hello_info = self._membership.hello_info
        self.peers_wall_ms = self._membership.peers_wall_ms
        self.on_members = members.on_change
        net.on_connected = self._on_connected
        net.on_disconnected = self._on_disconnected
        self.propose, net.on_frame = self._entry_points()

    def _handlers_by_kind(self) -> dict[int, Callable[[Peer, list[Any]], None]]:
        return {
            m.APPEND: self._follower.on_append,
            m.ACK: self._leader.on_ack,
            m.PIECE: self._receiver.on_piece,
            m.PIECE_ACK: self._sender.on_piece_ack,
            m.REQUEST_VOTE: self._elections.on_request_vote,
            m.VOTE: self._elections.on_vote,
            m.TIMEOUT_NOW: self._elections.on_timeout_now,
            m.PRE_VOTE: self._elections.on_pre_vote,
            m.PRE_GRANT: self._elections.on_pre_grant,
            m.ADMIT: self._membership.on_admit,
        }

    def _entry_points(self) -> tuple[Callable[[bytes], int | None], Callable[[str, bytes], None]]:
        """Return the handlers for proposals and frames."""
        if not uses_fast_path():
            return self._leader.propose, self._on_frame
        fast = FastPath(vars(self), self._on_frame, ENTRY_MAX_BYTES, APPENDS_IN_FLIGHT_MAX)
        return fast.propose, fast.on_frame

    def start(self) -> None:
        """Start participating in the group. A single-node group forms and elects itself immediately."""
        self._runtime.guard(self._start)

    def _start(self) -> None:
        self._started = True
        self._elections.start()
        self._leader_seen_at = self._elections.heard_at
        self._arm_timer()
        self._membership.try_to_form()
        self._arm_timer()

    def hold_elections(self) -> None:
        """Let no timeout start an election until ``allow_elections``. The node still votes, and follows a leader."""
        self._elections_held = True

    def allow_elections(self) -> None:
        if self._elections_held:
            self._elections_held = False
            self._arm_timer()

    def close(self) -> None:
        """Stop participating in the group, without notifying the state machine."""
        self._runtime.stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _stopped(self, why: str) -> None:
        logger.critical("raft.stopped node=%s term=%d why=%s", self.node_id, self.term, why)
        if self._engine.role == LEADER:
            self._runtime.machine.role_changed(False, self.term, None)
        self._fatal(why)

    # Switching between follower, candidate and leader.

    @property
    def node_id(self) -> str:
        return self._runtime.node_id

    @property
    def term(self) -> int:
        return self._engine.term

    @property
    def is_leader(self) -> bool:
        return self._leader.leads

    @property
    def leader(self) -> str | None:
        leader = self._engine.leader
        return None if leader is None or self._runtime.stopped else leader.id

    def _update_role(self) -> None:
        if not self.is_leader:
            self._transfer.leadership_ended()
            self._changes.leadership_ended()
            self._sender.stop()
        if self._engine.won:
            self._transfer.leadership_began()
            self._leader.begin()
        leading = self.is_leader
        leader = self.leader
        role = (leading, self.term if leader is not None else 0, leader)
        if role != self._announced and not self._runtime.stopped:
            self._announced = role
            self._runtime.machine.role_changed(leading, self.term, leader)
        self._arm_timer()

    # Handling messages and connection events from peers.

    def _on_frame(self, peer_id: str, payload: bytes) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        try:
            message = m.decode(payload)
        except ValueError as error:
            logger.warning("raft.bad_message node=%s peer=%s error=%s", self.node_id, peer_id, error)
            return
        peer = self._members.peers.get(peer_id)
        if peer is not None and self._started:
            self._runtime.guard(self._receive, peer, message)

    def _receive(self, peer: Peer, message: list[Any]) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        filter_ = self._filter
        if not filter_.is_from_current_connection(peer, message):
            return
        if filter_.shows_later_term(message):
            self._elections.become_follower(message[1], f"{peer.id} has a higher term")
        elif filter_.is_from_current_term(message):
            self._handlers[message[0]](peer, message)

    def _on_connected(self, peer_id: str, hello: Hello) -> None:
        peer = self._members.peers.get(peer_id)
        if peer is not None:
            self._runtime.guard(self._connected, peer, hello)

    def _connected(self, peer: Peer, hello: Hello) -> None:
        now = self._runtime.clock()
        self._elections.connected(hello)
        same = peer.hello is not None and peer.hello.incarnation == hello.incarnation
        peer.connected = True
        peer.connected_at = now
        peer.hello = hello
        if same:
            peer.reconnect()
        else:
            peer.begin(self._log.journal.last_index)
        self._engine.connected(peer.node)
        if not self._members.joined:
            # Do not warn about a missing leader while the group is still waiting for its nodes to start.
            self._leader_seen_at = now
        self._membership.connected(peer, hello)
        self._leader.connected(peer, hello)

    def _on_disconnected(self, peer_id: str) -> None:
        peer = self._members.peers.get(peer_id)
        if peer is not None:
            self._runtime.guard(self._disconnected, peer)

    def _disconnected(self, peer: Peer) -> None:
        peer.connected = False
        peer.lost_at = self._runtime.clock()
        peer.reconnect()
        self._engine.disconnected(peer.node)
        self._membership.disconnected(peer)
        self._elections.disconnected(peer)
        self._changes.disconnected(peer)

    # Callbacks that pass events between the components.

    def _members_applied(self, index: int) -> None:
        self._members.applied(index)
        self._changes.applied(index)

    def _entries_applied(self) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        self._compaction.compact_if_due()
        self._receiver.drop_obsolete()

    def _follower_answered(self, peer: Peer) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        if not peer.voter:
            self._membership.admit(peer)
        self._transfer.answered(peer)
        if self._changes.current is not None:
            self._changes.advance()

    # The node has a single timer, set for the next deadline. Messages move the deadline without resetting the timer,
    # which rechecks the deadline when it fires. A message from the leader therefore costs only one assignment, and an
    # idle node wakes up a few times per second.

    def _due(self) -> float:
        if self._engine.role == LEADER:
            return self._leader.next_heartbeat
        if self._elections_held or not self._elections.may_campaign():
            return inf
        return self._engine.election_deadline

    def _arm_timer(self) -> None:
        if self._runtime.stopped or not self._started:
            return
        due = self._due()
        if self._timer_at <= due:
            return
        if self._timer is not None:
            self._timer.cancel()
        # Clamp a past deadline to the current time, so that the timer is not mistaken for a late one.
        now = self._runtime.clock()
        self._timer_at = max(due, now)
        self._timer = self._runtime.later(self._timer_at - now, self._on_timer)

    def _on_timer(self) -> None:
        now = self._runtime.clock()
        due = self._due()
        late = self._is_late(now - self._timer_at)
        self._timer = None
        self._timer_at = inf
        if now - self._sealed_at >= SEAL_S:
            self._sealed_at = now
            self._log.journal.onOneSecondTimer()
        if self.leader is not None:
            self._leader_seen_at = now
        if now < due:
            # A message from the leader postponed the deadline. Pick a new random timeout for subsequent messages.
            self._elections.timeout_s = self._runtime.election_timeout()
        elif self._engine.role == LEADER:
            self._leader_tick(now, late)
        elif late:
            self._engine.election_deadline = now + self._runtime.config.heartbeat_s
        else:
            self._report_missing_leader(now)
            self._elections.campaign()
        self._arm_timer()

    def _leader_tick(self, now: float, late: bool) -> None:
        # If this process was paused, responses may be waiting in the sockets, so do not step down yet.
        if not late and self._leader.lost_majority(now):
            self._elections.become_follower(self.term, "no majority responded within the election timeout")
            return
        self._leader.send_heartbeats(now)
        self._sender.release_unused()
        if not late and self._changes.current is None:
            self._transfer.transfer_if_disk_stalled(now)

    # Safeguard "pause_detection": a pause of this process is not mistaken for a failure of its peers.
    def _is_late(self, lateness_s: float) -> bool:
        """Return whether the timer fired so late that the sockets must be read before acting on a timeout.

        After a process pause, pysyncobj runs its timers before it reads its sockets, so a follower that was stopped for
        half a second deposed a healthy leader in 20 out of 20 trials. The timeout is deferred at most LATE_ROUNDS_MAX
        times in a row, so that a permanently overloaded node can still start an election.
        """
        # A pause that is long enough for the other nodes to elect a new leader is logged as a possible cause.
        is_stalled = lateness_s >= self._runtime.config.election_min_s
        if is_stalled and not self._was_stalled:
            logger.warning(
                "raft.stalled node=%s for_ms=%d hint=this process was suspended, or a long call held the GIL",
                self.node_id,
                lateness_s * 1000,
            )
        self._was_stalled = is_stalled
        if lateness_s < TIMER_LATE_S or self._late_rounds >= LATE_ROUNDS_MAX:
            self._late_rounds = 0
            return False
        self._late_rounds += 1
        self._pauses += 1
        self._pause_s += lateness_s
        logger.debug("raft.timer_late node=%s late_ms=%d", self.node_id, lateness_s * 1000)
        return True

    def _report_missing_leader(self, now: float) -> None:
        """Log why no leader can be elected, once per leaderless period."""
        if now - self._leader_seen_at > NO_LEADER_WARNING_S and self._reported_since != self._leader_seen_at:
            self._reported_since = self._leader_seen_at
            missing = self._membership.explain_missing_leader()
            logger.warning("raft.no_leader node=%s for_s=%d %s", self.node_id, now - self._leader_seen_at, missing)

    # Status reporting.

    @property
    def member_lists(self) -> list[MemberList]:
        """The last applied member list, followed by the unapplied ones in the log."""
        return self._members.lists

    def silent_s(self, name: str) -> float:
        """On the leader, return how long a member has not responded. A dead one may predate this leader's term."""
        peer = self._members.peers[name]
        since = self._leader.leading_since if peer.connected else peer.lost_at
        return self._runtime.clock() - (peer.answered if peer.answered > -inf else since)

    def stalled_s(self, name: str) -> float:
        """On the leader, return how long a member has not kept up. Each call takes a sample, so call it regularly."""
        peer = self._members.peers[name]
        now = self._runtime.clock()
        stored = max(peer.match, peer.had)
        received = 0 if peer.transfer is None else peer.transfer.had
        lacks_entries = stored < self._log.commit_index
        return peer.stall.measure(Sample(now, now - self.silent_s(name), stored, lacks_entries, received))

    def leaderless_s(self) -> float:
        """Return how long this node has not known a leader."""
        return self._runtime.clock() - self._leader_seen_at if self._started and self.leader is None else 0.0

    def observations(self) -> tuple[dict[str, float], float, float | None]:
        """Return since when each unconnected peer has been so, the members have been the same, and no leader known."""
        unreached = {name: peer.lost_at for name, peer in self._members.peers.items() if not peer.connected}
        return unreached, self._members.changed_at, self._leader_seen_at if self.leader is None else None

    def continue_from(self, unreached: Mapping[str, float], members: float | None, leaderless: float | None) -> None:
        """Take over the ``observations`` of the process that ran this node before. Call this right after ``start``."""
        for name, peer in self._members.peers.items():
            peer.lost_at = unreached.get(name, peer.lost_at)
        if members is not None:
            self._members.changed_at = members
        if leaderless is not None:
            self._leader_seen_at = leaderless

    def status(self) -> NodeStatus:
        """Return this node's term, role, leader, members, log indexes and quorum state."""
        config = self._runtime.config
        members = self._members
        leading = self.is_leader
        _, last = self._log.last
        applied = self._log.applied_index
        syncs, sync_s = self._log.journal.syncs
        role = {LEADER: "leader", CANDIDATE: "candidate"}.get(self._engine.role, "follower")
        counts = members.may_campaign()
        listed = [
            MemberStatus(
                node_id=self.node_id,
                role=role,
                match_index=last,
                lag=0,
                connected=True,
                voter=counts,
                level=FORMAT_LEVEL,
            )
        ]
        for peer in members.followers:
            why = members.others.get(peer.id)
            listed.append(
                MemberStatus(
                    node_id=peer.id,
                    role=why or ("leader" if peer.id == self.leader else "follower"),
                    match_index=peer.match if leading else None,
                    lag=max(0, last - peer.match) if leading else None,
                    connected=peer.connected,
                    voter=(peer.voter and why is None) if leading else None,
                    level=peer.hello.level if peer.connected and peer.hello is not None else None,
                )
            )
        since = self._runtime.clock() - config.election_max_s
        has_quorum = (
            members.majority_answered(since)
            if leading
            else self.leader is not None and self._elections.heard_at > since
        )
        return NodeStatus(
            node_id=self.node_id,
            role=role,
            term=self.term,
            cluster_id=self._runtime.meta.cluster_id.hex() if members.joined else "",
            leader=self.leader,
            has_quorum=has_quorum,
            members=tuple(sorted(listed, key=lambda member: member.node_id)),
            commit_index=self._log.commit_index,
            applied_index=applied,
            caught_up=0 < self._log.caught_up_index <= applied and (has_quorum or applied >= last),
            first_index=self._log.first,
            last_index=last,
            snapshot_index=self._runtime.storage.snapshots.index,
            log_bytes=self._log.journal.size_bytes,
            syncs=syncs,
            sync_s=sync_s,
            snapshot_s=self._compaction.snapshot_s,
            pauses=self._pauses,
            pause_s=self._pause_s,
            election_min_ms=int(config.election_min_s * 1000),
            member=counts,
            voters=members.target,
            members_age_ms=int((self._runtime.clock() - members.changed_at) * 1000),
            ephemeral=config.ephemeral,
        )
