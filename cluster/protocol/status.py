"""A node's reply to STATUS, MEMBERS and REPLICAS. ``maps`` converts these types for the wire."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from tenure.cluster.protocol.codes import VOTING_ROLES
from tenure.cluster.protocol.limits import FIRST_FORMAT_LEVEL


class MemberStatus(NamedTuple):
    """What a node knows about a member. The leader also lists nodes that are "joining" or "leaving", and spares.

    Attributes:
        voter: whether it counts toward a majority. Like ``match_index`` and ``lag``, only the leader knows this.
        level: the highest format level that it can read, or None while it is disconnected.
        zone, host: set only in the reply to REPLICAS.
    """

    node_id: str = ""
    role: str = ""
    match_index: int | None = None
    lag: int | None = None
    connected: bool = False
    voter: bool | None = None
    level: int | None = None
    zone: str = ""
    host: str = ""

    @property
    def is_member(self) -> bool:
        return self.role in VOTING_ROLES


class LogEnd(NamedTuple):
    """The last entry of a log, and the group that the log belongs to."""

    cluster_id: bytes = b""
    term: int = 0
    last_index: int = 0

    @property
    def position(self) -> tuple[int, int]:
        return self.term, self.last_index


class Report(NamedTuple):
    """A replica's description of itself, which is part of its STATUS reply.

    Attributes:
        incarnation: identifies its data directory.
        cluster_id: the group that it belongs to, or empty if it has never seen one.
        predecessors: the ids of the groups from which that group was recovered.
        voters: the group's number of voters, or 0 if the group is static or unknown.
        wanted_voters: the number in its own settings, or 0 without ``discover``.
        started_at: when its first process started, in seconds since the Unix epoch.
        has_data: it has been a voter, or was restored from a backup, and still has that data.
        passive: it keeps that data without voting, because its address changed or it left for a recovery.
        position: the term and index of its last log entry.
        founders: the incarnation of each bootstrap node with which it formed the group, by address.
        sees: while it looks for a group, a digest of the replicas that it has found.
        found_no_group: it has asked all of those, and none can have a group.
        closing: its last process is closing.
        wanted_id: the ``cluster_id`` in its settings, or empty.
        data_of: the address under which it got its data.
        members: the latest members in its log, each with its incarnation if the log names one.
        established: it is one of those, and the entry that added it is known to be committed.
        left: it has left its group for a recovery.
        candidacy, successor, inherited, set_aside: see ``storage.Meta``.
    """

    address: str = ""
    incarnation: bytes = b""
    cluster_id: bytes = b""
    predecessors: tuple[bytes, ...] = ()
    voters: int = 0
    wanted_voters: int = 0
    zone: str = ""
    started_at: float = 0.0
    has_data: bool = False
    passive: bool = False
    position: tuple[int, ...] = (0, 0)
    founders: tuple[tuple[str, bytes], ...] = ()
    sees: bytes = b""
    found_no_group: bool = False
    closing: bool = False
    wanted_id: bytes = b""
    data_of: str = ""
    members: tuple[tuple[str, bytes], ...] = ()
    established: bool = False
    left: bool = False
    candidacy: bytes = b""
    successor: bytes = b""
    inherited: tuple[LogEnd, ...] = ()
    set_aside: LogEnd | None = None

    @property
    def has_partial_log(self) -> bool:
        """Whether it is a spare that has begun to catch up, and has got further than any log that it set aside."""
        old = self.set_aside
        is_behind = old is not None and old.cluster_id == self.cluster_id and old.position >= self.position
        return bool(self.voters and self.cluster_id and self.position[0]) and not (self.has_data or is_behind)

    @property
    def best_log(self) -> LogEnd | None:
        """The end of the log from which ``tenure recover`` would start on this replica."""
        return LogEnd(self.cluster_id, *self.position) if self.has_data or self.has_partial_log else self.set_aside


class GroupStatus(NamedTuple):
    """The fields of the leader's ``NodeStatus`` that describe the whole group."""

    cluster_id: str = ""
    term: int = 0
    leader: str | None = None
    has_quorum: bool = False
    members: tuple[MemberStatus, ...] = ()
    voters: int = 0
    commit_index: int = 0
    cluster_time_ms: int = 0
    grants_in_ms: int = 0
    format_level: int = FIRST_FORMAT_LEVEL


class NodeStatus(NamedTuple):
    """A node's description of itself and its group. Each layer fills in its own fields.

    Attributes:
        caught_up: since it started, the node has applied everything that some leader knew to be committed. Without a
            quorum it must also have applied its whole log, because the leader may have confirmed the last entries to
            clients and then failed before sending the new commit index.
        member: the node counts toward a majority.
        voters: the number of voters that a managed group keeps, or 0.
        members_age_ms: the time since the members or that number last changed, or since the replica started.
        restores: the start and end in milliseconds of each period whose writes may be lost, and the next version.
        refused: the number of requests that each limit has refused.
        problem: without a quorum, what the replica is waiting for.
        replicas: all addresses at which the replica knows or expects other replicas.
        non_members: in a static group's reply to REPLICAS, the other replicas that report to the leader.
        silent_ms: on the leader, how long each other member has not responded.
        stalled_ms: on the leader, how long each other member has lacked committed entries without storing any.
        peer_refusals: for each peer whose last handshake was refused by either side, the reason and the remedy.
        clock_ahead_s: how far the node's wall clock is ahead of the asker's. ``ask_nodes`` sets this.
    """

    # The Raft node.
    node_id: str = ""
    role: str = ""
    term: int = 0
    cluster_id: str = ""
    leader: str | None = None
    has_quorum: bool = False
    members: tuple[MemberStatus, ...] = ()
    commit_index: int = 0
    applied_index: int = 0
    caught_up: bool = False
    first_index: int = 0
    last_index: int = 0
    snapshot_index: int = 0
    log_bytes: int = 0
    syncs: int = 0
    sync_s: float = 0.0
    snapshot_s: float = 0.0
    pauses: int = 0
    pause_s: float = 0.0
    election_min_ms: int = 0
    member: bool = False
    voters: int = 0
    members_age_ms: int = 0
    ephemeral: bool = False

    # The server and its table.
    cluster_time_ms: int = 0
    epoch: int = 0
    format_level: int = FIRST_FORMAT_LEVEL
    serving: bool = False
    grants_in_ms: int = 0
    leases: int = 0
    sessions: int = 0
    records: int = 0
    record_bytes: int = 0
    restores: tuple[tuple[int, int, int], ...] = ()
    waiters: int = 0
    watchers: int = 0
    clients: int = 0
    refused: Mapping[str, int] = {}
    wall_ms: int = 0

    # The process and its machine.
    machine: str = ""
    descriptors_max: int = 0
    memory_bytes: int = 0
    delay_ms: int = 0
    tls: bool = False
    certificate_file: str = ""
    certificate_expires_at: int | None = None
    certificate_expiring: bool | None = None
    certificate_problem: str = ""

    # The replica.
    report: Report = Report()
    problem: str = ""
    second_group: str = ""

    # Details for operators and the health check, which are not sent to other replicas.
    replicas: tuple[str, ...] = ()
    non_members: tuple[str, ...] = ()
    changes: tuple[tuple[int, str, str], ...] = ()
    silent_ms: Mapping[str, int] = {}
    stalled_ms: Mapping[str, int] = {}
    peer_refusals: Mapping[str, str] = {}
    leaderless_ms: int = 0
    replace_after_ms: int = 0
    delayed_ms: int = 0
    disk_free_bytes: int | None = None
    disk_total_bytes: int = 0
    secret_fingerprints: Mapping[str, tuple[bytes, ...]] = {}

    clock_ahead_s: float = 0.0

    @property
    def voting_members(self) -> list[str]:
        """The members, without nodes that are joining, leaving or spares."""
        return [row.node_id for row in self.members if row.is_member]

    @property
    def is_leader(self) -> bool:
        return self.role == "leader"

    @property
    def group(self) -> GroupStatus:
        return GroupStatus(*(getattr(self, name) for name in GroupStatus._fields))
