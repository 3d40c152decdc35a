"""What verbs return: outcomes, and snapshots for people. A snapshot is never a reason to run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Any, Final, Literal, NamedTuple

from tenure.cluster.client.arguments import read_metadata
from tenure.cluster.protocol.codes import RowFlag
from tenure.cluster.protocol.limits import FIRST_FORMAT_LEVEL


@dataclass(frozen=True, slots=True)
class Extended:
    """The lease was extended, or would have lasted longer anyway. ``remaining``: seconds by this process's clock, rounded down to be
    safe.
    """

    remaining: float


@dataclass(frozen=True, slots=True)
class NotHeld:
    """The lease is over: it expired, was revoked, or was released. Nothing was changed."""


@dataclass(frozen=True, slots=True)
class Unknown:
    """No answer came in time. The lease holds at least until its old deadline; try again before that."""


ExtendOutcome = Extended | NotHeld | Unknown


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    """One leader of a name.

    Attributes:
        node_id: the leader's name for people.
        token: its fencing token.
        slot: its slot in the name's group.
        acquired_at: when it acquired the lease, by this machine's wall clock. For people only.
        expires_in: seconds of cluster time until the lease ends, if it is not extended.
    """

    node_id: str
    token: int
    slot: int
    acquired_at: datetime
    expires_in: float


@dataclass(frozen=True, slots=True)
class LeaderState:
    """Who leads a name. ``full_name`` is the name as it is stored, which differs from ``name`` for tenants. ``waiters``: how many callers
    wait. ``waiting``: the ``node_id`` of each, first in line first, at most 100.

    ``"free"`` means that nobody leads. The name may still be occupied, by the ``min_lease_time`` of its last leader.
    """

    name: str
    full_name: str
    status: Literal["free", "held"]
    leader: LeaderInfo | None
    waiters: int
    waiting: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LeaderGroupState:
    """All leaders of a name. ``max_leaders`` and ``available_slots`` are None while nobody holds the name: the holders bring the limit, and
    the smallest one counts.

    A slot whose holder ended within its ``min_lease_time`` has no leader and is not available either. ``waiters`` and ``waiting`` are as in
    ``LeaderState``.
    """

    name: str
    full_name: str
    max_leaders: int | None
    active_count: int
    available_slots: int | None
    leaders: tuple[LeaderInfo, ...]
    waiters: int
    waiting: tuple[str, ...] = ()


WORKER_VERSION: Final = "worker_version"
"""The key of a lease's or candidate's metadata that holds the release of its program."""


def version_in(metadata: Mapping[str, Any]) -> str | None:
    version = metadata.get(WORKER_VERSION)
    return version if isinstance(version, str) else None


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """One live lease. Durations are seconds of cluster time. ``session`` is 0 if the lease is not auto-extended.

    ``waiters``: how many callers wait for the name. ``waiting``: the ``node_id`` of the first five in line.
    """

    name: str
    slot: int
    token: int
    node_id: str
    expires_in: float
    age: float
    lease_time: float
    max_leaders: int
    session: int
    revoked: bool
    metadata: Mapping[str, Any] = field(default_factory=dict)
    waiters: int = 0
    waiting: tuple[str, ...] = ()

    @property
    def worker_version(self) -> str | None:
        """The release of the program that holds the lease. None if it does not say."""
        return version_in(self.metadata)


@dataclass(frozen=True, slots=True)
class Record:
    """A replicated value.

    Attributes:
        value: its bytes.
        version: new and larger at every write. No version is used twice, not even by another key or after a deletion.
        token: of the lease under which the record was written. None: it was written under none and is bound to no name.
    """

    value: bytes
    version: int
    token: int | None


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The raft group as one node sees it. ``cluster_time`` is in seconds. ``members`` are as the node describes them. ``grants_in``:
    seconds until the group grants leases again after a restore. ``ephemeral``: this node keeps nothing on disk.
    ``format_level``: the level that the group writes.
    """

    cluster_id: str
    node_id: str
    role: str
    term: int
    leader: str | None
    has_quorum: bool
    members: tuple[Mapping[str, Any], ...]
    commit_index: int
    applied_index: int
    cluster_time: float
    grants_in: float = 0.0
    ephemeral: bool = False
    format_level: int = FIRST_FORMAT_LEVEL


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """One member of the raft group, as the raft leader sees it.

    Attributes:
        node_id: its advertised address.
        role: ``"leader"`` or ``"follower"``. ``"joining"`` and ``"leaving"`` nodes are connected but do not count.
        voter: whether the member counts for majorities. After losing its data it does not, until it has caught up.
        connected: whether the raft leader is connected to it.
        match_index, lag: how far its log is known to agree with the leader's, and by how many entries it is behind.
    """

    node_id: str
    role: str
    voter: bool
    connected: bool
    match_index: int
    lag: int


@dataclass(frozen=True, slots=True)
class Row:
    """One occupant of a name: see ``row`` in docs/protocol.md."""

    name: str
    slot: int
    token: int
    node_id: str
    remaining_ms: int
    age_ms: int
    lease_ms: int
    max_leaders: int
    session: int
    flags: int
    metadata: bytes

    @classmethod
    def read(cls, fields: Sequence[Any]) -> Row:
        """Raises ValueError if the fields are malformed."""
        if len(fields) < 11 or type(fields[0]) is not bytes or type(fields[3]) is not bytes or type(fields[10]) is not bytes:
            raise ValueError("not a row")
        numbers = (*fields[1:3], *fields[4:10])
        if not all(type(number) is int for number in numbers):
            raise ValueError("not a row")
        name, slot, token, node_id, remaining_ms, age_ms, lease_ms, max_leaders, session, flags, metadata = fields[:11]
        shown = node_id.decode("utf-8", "replace")
        return cls(
            name.decode("ascii"), slot, token, shown, remaining_ms, age_ms, lease_ms, max_leaders, session, flags, metadata
        )

    @property
    def live(self) -> bool:
        return not self.flags & RowFlag.DEAD

    def leader(self, wall_s: float) -> LeaderInfo:
        acquired = datetime.fromtimestamp(wall_s, timezone.utc) - timedelta(milliseconds=self.age_ms)
        return LeaderInfo(self.node_id, self.token, self.slot, acquired, self.remaining_ms / 1000)

    def info(self, waiters: int = 0, waiting: tuple[str, ...] = ()) -> LeaseInfo:
        return LeaseInfo(
            self.name, self.slot, self.token, self.node_id, self.remaining_ms / 1000, self.age_ms / 1000, self.lease_ms / 1000,
            self.max_leaders, self.session, bool(self.flags & RowFlag.REVOKED), read_metadata(self.metadata),
            waiters, waiting,
        )  # fmt: skip


def lease_rows(found: Any) -> list[Row]:
    """Raises ValueError for anything else."""
    if type(found) is not list:
        raise ValueError("not rows")
    return [Row.read(fields) for fields in found]


def leader_state(name: str, reply: list[Any], wall_s: float) -> LeaderState:
    live = [row for row in lease_rows(reply[2]) if row.live]
    leader = min(live, key=lambda row: row.slot).leader(wall_s) if live else None
    return LeaderState(name, name, "held" if live else "free", leader, int(reply[3]), _waiting(reply))


def _waiting(reply: list[Any]) -> tuple[str, ...]:
    return _shown(reply[4] if len(reply) > 4 else ())


def _shown(node_ids: Sequence[bytes]) -> tuple[str, ...]:
    return tuple(node_id.decode("utf-8", "replace") for node_id in node_ids)


def group_state(name: str, reply: list[Any], wall_s: float) -> LeaderGroupState:
    rows = sorted(lease_rows(reply[2]), key=lambda row: row.slot)
    limit = min((row.max_leaders for row in rows), default=None)
    leaders = tuple(row.leader(wall_s) for row in rows if row.live)
    free = None if limit is None else max(0, limit - len(rows))
    return LeaderGroupState(name, name, limit, len(leaders), free, leaders, int(reply[3]), _waiting(reply))


class LeasePage(NamedTuple):
    """``more``: there are other leases after the last row. ``waiting``: by name, how many wait, and who comes first."""

    rows: list[Row]
    more: bool
    waiting: Mapping[str, tuple[int, tuple[str, ...]]]


def lease_page(reply: list[Any]) -> LeasePage:
    waiting = {name.decode("ascii"): (count, _shown(node_ids)) for name, count, node_ids in reply[4]}
    return LeasePage(lease_rows(reply[2]), bool(reply[3]), waiting)


def cluster_status(reply: list[Any]) -> ClusterStatus:
    fields = reply[1]
    if type(fields) is not dict:
        raise ValueError("not a status")
    cluster_id = fields.get("cluster_id", "")
    return ClusterStatus(
        cluster_id=cluster_id.hex() if isinstance(cluster_id, bytes) else str(cluster_id),
        node_id=str(fields.get("node_id", "")),
        role=str(fields.get("role", "")),
        term=int(fields.get("term", 0)),
        leader=str(fields["leader"]) if fields.get("leader") else None,
        has_quorum=bool(fields.get("has_quorum", False)),
        members=tuple(member for member in fields.get("members", ()) if isinstance(member, dict)),
        commit_index=int(fields.get("commit_index", 0)),
        applied_index=int(fields.get("applied_index", 0)),
        cluster_time=int(fields.get("cluster_time_ms", 0)) / 1000,
        grants_in=int(fields.get("grants_in_ms", 0)) / 1000,
        ephemeral=bool(fields.get("ephemeral", False)),
        format_level=int(fields.get("format_level", FIRST_FORMAT_LEVEL)),
    )


def member_infos(reply: list[Any]) -> tuple[MemberInfo, ...]:
    fields = reply[1]
    if type(fields) is not dict or type(fields.get("members")) is not list:
        raise ValueError("not a status")
    return tuple(
        MemberInfo(
            str(member["node_id"]), str(member["role"]), bool(member["voter"]), bool(member["connected"]),
            int(member["match_index"] or 0), int(member["lag"] or 0),
        )
        for member in fields["members"]
    )  # fmt: skip
