"""What replicas tell each other. Each message is a msgpack array of its fields."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, TypeVar

from tenure.cluster.protocol.codes import VOTING_ROLES

M = TypeVar("M", "Report", "Offer", "GroupView")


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
        founders: the incarnation of each replica with which it formed the group, by address.
        sees: while it looks for a group, a digest of the replicas that it has found.
        closing: its last process is closing.
        wanted_id: the ``cluster_id`` in its settings, or empty.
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
    closing: bool = False
    wanted_id: bytes = b""


class Offer(NamedTuple):
    """What every replica of a managed group, voter or spare, keeps sending to the Raft leader.

    Attributes:
        closing_s: how long the replica has been closing, or a negative number.
        data_of: the address under which it got its Raft data, or empty if it has none.
        unreached: the members to which its node is not connected.

    The other attributes are as in ``Report``. The address and the format level come from the handshake.
    """

    cluster_id: bytes = b""
    zone: str = ""
    started_at: float = 0.0
    closing_s: float = -1.0
    data_of: str = ""
    passive: bool = False
    unreached: tuple[str, ...] = ()


class GroupView(NamedTuple):
    """The Raft leader's reply to an offer. Its size does not depend on the number of spares.

    Attributes:
        status: the part of the leader's status that describes the group.
        removed: the data named in the offer belongs to no member, so the replica can set it aside.
        changing: a voter is about to be added, removed or replaced.
        handing_over: the replica is closing, and should wait because its vote or its leadership can be moved.
        staying: the number of replicas that are not closing.
    """

    status: dict[str, Any] = {}  # noqa: RUF012 (never modified)
    removed: bool = False
    changing: bool = False
    handing_over: bool = False
    staying: int = 0

    @property
    def members(self) -> list[str]:
        return voting_members(self.status)


def voting_members(status: dict[str, Any]) -> list[str]:
    """Return the members in a node's status, without nodes that are joining, leaving or spares."""
    return [row["node_id"] for row in status["members"] if row["role"] in VOTING_ROLES]


def report_of(status: Mapping[str, Any]) -> Report:
    """Return the report in a node's status. Raises ValueError if it is missing or invalid."""
    return read_message(Report, status.get("replica"))


def read_message(kind: type[M], fields: object) -> M:
    """Convert a decoded array to a message. Raises ValueError if a field has the wrong type."""
    values = _frozen(fields)
    if not isinstance(values, tuple) or list(map(type, values)) != list(map(type, kind())):
        raise ValueError(f"malformed {kind.__name__.lower()}")
    return kind(*values)


def _frozen(value: Any) -> Any:
    return tuple(map(_frozen, value)) if isinstance(value, list) else value
