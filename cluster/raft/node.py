"""One raft node: its parts put together, its timer, and what the server and the network call."""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import Any, Final

from tenure.cluster._peer import FastPath
from tenure.cluster.platform.compiled import Reference
from tenure.cluster.platform.ports import Env, Hello, PeerNetwork, StateMachine
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.raft import messages as m
from tenure.cluster.raft import snapshots
from tenure.cluster.raft.config import APPENDS_IN_FLIGHT_MAX, ENTRY_MAX_BYTES, RaftConfig
from tenure.cluster.raft.elections import Elections
from tenure.cluster.raft.follower import FollowerLog
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.leader_transfer import LeaderTransfer
from tenure.cluster.raft.member_changes import MemberChanges
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.membership import Membership, refuse_directory
from tenure.cluster.raft.message_filter import MessageFilter
from tenure.cluster.raft.progress import Peer, SendingClock
from tenure.cluster.raft.pysyncobj_engine import CANDIDATE, LEADER, PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import DISK_FAILED, Runtime
from tenure.cluster.raft.snapshots import Compaction, SnapshotReceiver, SnapshotSender
from tenure.cluster.storage import Storage
from tenure.cluster.storage.journal import Journal
from tenure.cluster.storage.segments import SegmentLog
from tenure.core.runtime.env import Timer

logger = logging.getLogger(__name__)

LATE_S: Final = 0.02
LATE_ROUNDS_MAX: Final = 4
SEAL_S: Final = 1.0
"""How often, at most, the journal may write down that what it holds is durable."""
LEADERLESS_ROUNDS: Final = 20
"""After this many of the longest election timeouts without a leader, the node logs what may be missing: 12 s by default."""


class RaftNode:
    """See ``ports.ReplicatedLog``. Everything happens on the env's loop."""

    def __init__(
        self,
        env: Env,
        config: RaftConfig,
        storage: Storage,
        machine: StateMachine,
        net: PeerNetwork,
        fatal: Callable[[str], None],
    ) -> None:
        """Load what is on disk. Nothing is sent before ``start``. ``fatal`` is called once, with the reason, if the node must stop.

        Raises:
            StorageDamaged: log and snapshot do not fit together, or the state machine refuses the snapshot.
        """
        self._fatal = fatal
        self._announced: tuple[bool, int, str | None] = (False, 0, None)
        self._started = False
        self._timer: Timer | None = None
        self._timer_at = inf
        self._late_rounds = self._pauses = 0
        self._pause_s = 0.0
        self._sealed_at = self._led_at = self._reported_since = -inf
        refuse_directory(storage.meta, config)
        runtime = self._runtime = Runtime(env, config, storage, machine, net)
        runtime.on_stop, runtime.update_role, runtime.arm_timer = self._stopped, self._update_role, self._arm_timer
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
        log.on_members, log.on_applied = self._members_applied, self._entries_applied
        self._follower.on_progress = self._membership.join_if_admitted
        self._leader.on_answer = self._follower_answered
        self._handlers = self._handlers_by_kind()
        self.replays = log.replays
        self.has_fresh_majority = self._leader.has_fresh_majority
        self.transfer_leadership = self._transfer.request
        self.change_members = self._changes.request
        self.objection = self._membership.objection
        self.removal_reported = self._membership.removal_reported
        self.hello_info = self._membership.hello_info
        self.peers_wall_ms = self._membership.peers_wall_ms
        self.on_members = members.on_change
        net.on_connected, net.on_disconnected = self._on_connected, self._on_disconnected
        self.propose, net.on_frame = self._entrances()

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
            m.LEADER_ENDED: self._elections.on_leader_ended,
        }

    def _entrances(self) -> tuple[Callable[[bytes], int | None], Callable[[str, bytes], None]]:
        """What takes commands and messages: the compiled form if there is one of just these functions."""
        if not COMPILED.describes(self):
            return self._leader.propose, self._on_frame
        fast = FastPath(vars(self), self._on_frame, ENTRY_MAX_BYTES, APPENDS_IN_FLIGHT_MAX)
        return fast.propose, fast.on_frame

    def start(self) -> None:
        """Take part. A group of one forms, and leads at once."""
        self._runtime.guard(self._start)

    def _start(self) -> None:
        self._started = True
        self._elections.start()
        self._led_at = self._elections.heard_at
        self._arm_timer()
        self._membership.try_to_form()
        self._arm_timer()

    def close(self) -> None:
        """Take no part any more. The state machine is not notified."""
        self._runtime.stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _stopped(self, why: str) -> None:
        logger.critical("raft.stopped node=%s term=%d why=%s", self.node_id, self.term, why)
        if self._engine.role == LEADER:
            self._runtime.machine.role_changed(False, self.term, None)
        self._fatal(why)

    # The role.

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
        leading, leader = self.is_leader, self.leader
        role = (leading, self.term if leader is not None else 0, leader)
        if role != self._announced and not self._runtime.stopped:
            self._announced = role
            self._runtime.machine.role_changed(leading, self.term, leader)
        self._arm_timer()

    # Messages and connections.

    def _on_frame(self, peer_id: str, payload: bytes) -> None:
        try:
            message = m.decode(payload)
        except ValueError as error:
            logger.warning("raft.bad_message node=%s peer=%s error=%s", self.node_id, peer_id, error)
            return
        peer = self._members.peers.get(peer_id)
        if peer is not None and self._started:
            self._runtime.guard(self._receive, peer, message)

    def _receive(self, peer: Peer, message: list[Any]) -> None:
        filter_ = self._filter
        if not filter_.is_of_this_connection(peer, message):
            return
        if filter_.shows_later_term(message):
            self._elections.become_follower(message[1], f"{peer.id} is in a later term")
        elif filter_.is_of_this_term(message):
            self._handlers[message[0]](peer, message)

    def _on_connected(self, peer_id: str, hello: Hello) -> None:
        peer = self._members.peers.get(peer_id)
        if peer is not None:
            self._runtime.guard(self._connected, peer, hello)

    def _connected(self, peer: Peer, hello: Hello) -> None:
        now = self._runtime.clock()
        self._elections.connected(hello)
        same = peer.hello is not None and peer.hello.incarnation == hello.incarnation
        peer.connected, peer.connected_at, peer.hello = True, now, hello
        if same:
            peer.reconnect()
        else:
            peer.begin(self._log.journal[-1][1])
        self._engine.connected(peer.node)
        if not self._members.joined:
            # Until there is a group nobody misses its leader, however long the others take to come.
            self._led_at = now
        self._membership.connected(peer, hello)
        self._leader.connected(peer, hello)

    def _on_disconnected(self, peer_id: str) -> None:
        peer = self._members.peers.get(peer_id)
        if peer is not None:
            self._runtime.guard(self._disconnected, peer)

    def _disconnected(self, peer: Peer) -> None:
        peer.connected = False
        peer.reconnect()
        self._engine.disconnected(peer.node)
        self._membership.disconnected(peer)
        self._elections.disconnected(peer)
        self._changes.disconnected(peer)

    def node_ended(self, boot_key: bytes) -> None:
        self._runtime.guard(self._elections.node_ended, boot_key)

    # What one part's progress means for the others.

    def _members_applied(self, index: int) -> None:
        self._members.applied(index)
        self._changes.applied(index)

    def _entries_applied(self) -> None:
        self._compaction.compact_if_due()
        self._receiver.drop_superfluous()

    def _follower_answered(self, peer: Peer) -> None:
        if not peer.voter:
            self._membership.admit(peer)
        self._transfer.answered(peer)
        if self._changes.current is not None:
            self._changes.go_on()

    # The timer. It is set for the next deadline. Deadlines move away with each message, and the timer looks again when it fires: so
    # hearing the leader costs one assignment, and an idle node wakes up a few times a second.

    def _due(self) -> float:
        if self._engine.role == LEADER:
            return self._leader.next_beat
        return self._engine.election_deadline if self._elections.may_stand() else inf

    def _arm_timer(self) -> None:
        if self._runtime.stopped or not self._started:
            return
        due = self._due()
        if self._timer_at <= due:
            return
        if self._timer is not None:
            self._timer.cancel()
        # It can be late for nothing that was due before it was set.
        now = self._runtime.clock()
        self._timer_at = max(due, now)
        self._timer = self._runtime.later(self._timer_at - now, self._on_timer)

    def _on_timer(self) -> None:
        now, due = self._runtime.clock(), self._due()
        late = self._is_late(now - self._timer_at)
        self._timer, self._timer_at = None, inf
        if now - self._sealed_at >= SEAL_S:
            self._sealed_at = now
            self._log.journal.onOneSecondTimer()
        if self.leader is not None:
            self._led_at = now
        if now < due:
            # The leader was heard: wait for another random time from its next message on.
            self._elections.timeout_s = self._runtime.election_timeout()
        elif self._engine.role == LEADER:
            self._lead_on(now, late)
        elif late:
            self._engine.election_deadline = now + self._runtime.config.heartbeat_s
        else:
            self._report_missing_leader(now)
            self._elections.campaign()
        self._arm_timer()

    def _lead_on(self, now: float, late: bool) -> None:
        # After a pause of this process the answers may be in the sockets: they are read before anything is concluded.
        if not late and self._leader.lost_majority(now):
            self._elections.become_follower(self.term, "no majority has answered within the election timeout")
            return
        self._leader.beat(now)
        self._sender.release_unused()
        if not late and self._changes.current is None:
            self._transfer.leave_if_disk_hangs(now)

    # hazard: latetimers
    def _is_late(self, lateness_s: float) -> bool:
        """A timer that fires late concludes nothing yet: the leader's messages may be in the sockets, which are read first.

        After a pause, pysyncobj's timers run before its sockets are read. A follower that was stopped for half a second deposed a healthy
        leader in 20 of 20 tries (R5). On a machine that is always late, the node still stands for election after a few rounds.
        """
        if lateness_s < LATE_S or self._late_rounds >= LATE_ROUNDS_MAX:
            self._late_rounds = 0
            return False
        self._late_rounds += 1
        self._pauses += 1
        self._pause_s += lateness_s
        if lateness_s >= self._runtime.config.election_min_s and self._late_rounds == 1:
            # Long enough for the others to elect another leader. This line explains it.
            logger.warning(
                "raft.stood_still node=%s for_ms=%d hint=this process was suspended, or a call in it held the interpreter lock",
                self.node_id,
                lateness_s * 1000,
            )
        else:
            logger.debug("raft.late node=%s late_ms=%d", self.node_id, lateness_s * 1000)
        return True

    def _report_missing_leader(self, now: float) -> None:
        """Log what keeps the members from electing a leader, once in each time without one."""
        if (
            now - self._led_at > LEADERLESS_ROUNDS * self._runtime.config.election_max_s
            and self._reported_since != self._led_at
        ):
            self._reported_since = self._led_at
            missing = self._membership.what_is_missing()
            logger.warning("raft.no_leader node=%s for_s=%d %s", self.node_id, now - self._led_at, missing)

    # For people.

    def status(self) -> dict[str, Any]:
        """Term, role, leader, members, indexes, quorum. Only the leader knows the members' match index, lag and ``voter``: else None.

        - A member's ``voter``: whether it counts. The leader also shows nodes that join or leave, with that word as their role.
        - A member's ``level``: the highest format level that it reads. None while it is not connected.
        - ``abreast``: whether this node's state has had, since it started, everything that a leader knew to be committed. Without a
          majority it also needs everything in its log: the leader may have answered for the end of it, and failed before it said so here.
        """
        config, members, leading = self._runtime.config, self._members, self.is_leader
        _, last = self._log.last
        applied = self._log.applied_index
        syncs, sync_s = self._log.journal.syncs
        role = {LEADER: "leader", CANDIDATE: "candidate"}.get(self._engine.role, "follower")
        counts = members.may_stand()
        listed: list[dict[str, Any]] = [
            {
                "node_id": self.node_id,
                "role": role,
                "match_index": last,
                "lag": 0,
                "connected": True,
                "voter": counts,
                "level": FORMAT_LEVEL,
            }
        ]
        for peer in members.followers:
            why = members.others.get(peer.id)
            listed.append(
                {
                    "node_id": peer.id,
                    "role": why or ("leader" if peer.id == self.leader else "follower"),
                    "match_index": peer.match if leading else None,
                    "lag": max(0, last - peer.match) if leading else None,
                    "connected": peer.connected,
                    "voter": (peer.voter and why is None) if leading else None,
                    "level": peer.hello.level if peer.connected and peer.hello is not None else None,
                }
            )
        since = self._runtime.clock() - config.election_max_s
        has_quorum = (
            members.majority_answered(since)
            if leading
            else self.leader is not None and self._elections.heard_at > since
        )
        return {
            "node_id": self.node_id,
            "role": role,
            "term": self.term,
            "cluster_id": self._runtime.meta.cluster_id.hex() if members.joined else "",
            "leader": self.leader,
            "has_quorum": has_quorum,
            "members": sorted(listed, key=lambda member: str(member["node_id"])),
            "commit_index": self._log.commit_index,
            "applied_index": applied,
            "abreast": 0 < self._log.abreast <= applied and (has_quorum or applied >= last),
            "first_index": self._log.first,
            "last_index": last,
            "snapshot_index": self._runtime.storage.snapshots.index,
            "log_bytes": self._log.journal.size_bytes,
            "syncs": syncs,
            "sync_s": sync_s,
            "snapshot_s": self._compaction.snapshot_s,
            "pauses": self._pauses,
            "pause_s": self._pause_s,
            "election_min_ms": int(config.election_min_s * 1000),
            "member": counts,
            "ephemeral": config.ephemeral,
        }


COMPILED: Final = Reference(
    {
        RaftNode: ("_on_frame", "_receive", "_follower_answered", "_entries_applied"),
        Runtime: ("guard",),
        MessageFilter: ("is_of_this_connection", "shows_later_term", "is_of_this_term"),
        Members: ("acknowledges",),
        Replication: ("propose", "append", "_keep", "_sync", "_synced", "on_ack", "_acknowledged", "_commit"),
        FollowerLog: ("on_append", "hear_leader", "acknowledge", "answer", "learn_commit", "_committed_here"),
        RaftLog: ("apply", "_apply_command"),
        Peer: ("matches",),
        SendingClock: ("now",),
        Journal: ("add", "flush", "sync"),
        SegmentLog: ("append", "flush", "sync", "_start_group", "_group_done", "_drop"),
        Membership: ("join_if_admitted",),
        LeaderTransfer: ("answered",),
        MemberChanges: ("go_on",),
        Compaction: ("compact_if_due",),
        SnapshotReceiver: ("drop_superfluous",),
    }
)
"""Functions that ``FastPath`` also contains, for the usual entry."""
