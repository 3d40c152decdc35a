"""Parses lease states, lease listings and node status from replies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any, Final, NamedTuple

from tenure.cluster.protocol.codes import RowFlag
from tenure.cluster.protocol.limits import RECORDS_MAX, RECORDS_MAX_BYTES
from tenure.cluster.protocol.status import MemberStatus, NodeStatus
from tenure.core.arguments import read_metadata
from tenure.core.values import (
    ClusterStatus,
    LeaderGroupState,
    LeaderInfo,
    LeaseInfo,
    MemberInfo,
    MembershipChange,
    moment,
)

# A member that has been silent for this many minimum election timeouts is not counted on, even if it is connected.
SILENT_ELECTION_TIMEOUTS: Final = 4
# A member that responds, but has stored nothing of what it lacks for this long, cannot stand in for another.
STALLED_MS: Final = 5000


@dataclass(frozen=True, slots=True)
class Row:
    """One lease as it appears in STATE and LEASES replies. See ``row`` in docs/internals/protocol.md."""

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
        """Parse a row. Raises ValueError if the fields are malformed."""
        if (
            len(fields) < 11
            or type(fields[0]) is not bytes
            or type(fields[3]) is not bytes
            or type(fields[10]) is not bytes
        ):
            raise ValueError("malformed lease row")
        numbers = (*fields[1:3], *fields[4:10])
        if not all(type(number) is int for number in numbers):
            raise ValueError("malformed lease row")
        name, slot, token, node_id, remaining_ms, age_ms, lease_ms, max_leaders, session, flags, metadata = fields[:11]
        shown = node_id.decode("utf-8", "replace")
        return cls(
            name.decode("ascii"),
            slot,
            token,
            shown,
            remaining_ms,
            age_ms,
            lease_ms,
            max_leaders,
            session,
            flags,
            metadata,
        )

    @property
    def live(self) -> bool:
        return not self.flags & RowFlag.DEAD

    def leader(self, wall_s: float) -> LeaderInfo:
        acquired = datetime.fromtimestamp(wall_s, timezone.utc) - timedelta(milliseconds=self.age_ms)
        return LeaderInfo(
            self.node_id, self.token, self.slot, acquired, self.remaining_ms / 1000, read_metadata(self.metadata)
        )

    def info(self, waiters: int = 0, waiting: tuple[str, ...] = ()) -> LeaseInfo:
        return LeaseInfo(
            self.name, self.slot, self.token, self.node_id, self.remaining_ms / 1000, self.age_ms / 1000,
            self.lease_ms / 1000, self.max_leaders, self.session, bool(self.flags & RowFlag.REVOKED),
            read_metadata(self.metadata), waiters, waiting,
        )  # fmt: skip


def lease_rows(found: Any) -> list[Row]:
    """Parse a list of lease rows. Raises ValueError if it is malformed."""
    if type(found) is not list:
        raise ValueError("expected a list of lease rows")
    return [Row.read(fields) for fields in found]


def _waiting(reply: list[Any]) -> tuple[str, ...]:
    return _decode_node_ids(reply[4] if len(reply) > 4 else ())


def _decode_node_ids(node_ids: Sequence[bytes]) -> tuple[str, ...]:
    return tuple(node_id.decode("utf-8", "replace") for node_id in node_ids)


def group_state(name: str, reply: list[Any], wall_s: float) -> LeaderGroupState:
    rows = sorted(lease_rows(reply[2]), key=lambda row: row.slot)
    limit = min((row.max_leaders for row in rows), default=None)
    leaders = tuple(row.leader(wall_s) for row in rows if row.live)
    free = None if limit is None else max(0, limit - len(rows))
    return LeaderGroupState(name, name, limit, len(leaders), free, leaders, int(reply[3]), _waiting(reply))


class LeasePage(NamedTuple):
    """One page of a lease listing.

    Attributes:
        more: whether more leases follow the last row.
        waiting: for each name, the number of waiters and the node ids of the first few.
    """

    rows: list[Row]
    more: bool
    waiting: Mapping[str, tuple[int, tuple[str, ...]]]


def lease_page(reply: list[Any]) -> LeasePage:
    waiting = {name.decode("ascii"): (count, _decode_node_ids(node_ids)) for name, count, node_ids in reply[4]}
    return LeasePage(lease_rows(reply[2]), bool(reply[3]), waiting)


def cluster_status(status: NodeStatus) -> ClusterStatus:
    return ClusterStatus(
        cluster_id=status.cluster_id,
        node_id=status.node_id,
        role=status.role,
        term=status.term,
        leader=status.leader or None,
        has_quorum=status.has_quorum,
        members=tuple(
            {key: value for key, value in row._asdict().items() if key not in ("zone", "host")}
            for row in status.members
        ),
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        cluster_time=status.cluster_time_ms / 1000,
        grants_in=status.grants_in_ms / 1000,
        ephemeral=status.ephemeral,
        format_level=status.format_level,
        voters=status.voters,
        tolerates=_tolerated_failures(status) if status.has_quorum else 0,
        changes=tuple(
            MembershipChange(moment(ms / 1000), address, "added" if kind == "added" else "removed")
            for ms, address, kind in status.changes
        ),
    )


def is_responsive(status: NodeStatus, member: MemberStatus) -> bool:
    """Return whether a member is connected and, if the status is the leader's, has responded recently."""
    silent_ms = status.silent_ms.get(member.node_id, 0)
    return member.connected and silent_ms <= SILENT_ELECTION_TIMEOUTS * status.election_min_ms


def _tolerated_failures(status: NodeStatus) -> int:
    voters = [row for row in status.members if row.is_member]
    # Only the leader knows that a member is still catching up. The other nodes report None.
    responsive = [row for row in voters if is_responsive(status, row) and row.voter is not False]
    working = sum(status.stalled_ms.get(row.node_id, 0) <= STALLED_MS for row in responsive)
    return max(0, working - (len(voters) // 2 + 1))


def records_share(count: int, size_bytes: int) -> float:
    """Return the fraction of record capacity in use, by count or by size, whichever is larger."""
    return max(count / RECORDS_MAX, size_bytes / RECORDS_MAX_BYTES)


def member_infos(status: NodeStatus) -> tuple[MemberInfo, ...]:
    return tuple(
        MemberInfo(
            row.node_id,
            row.role,
            bool(row.voter),
            row.connected,
            row.match_index or 0,
            row.lag or 0,
            row.zone,
            row.host,
        )
        for row in status.members
    )
