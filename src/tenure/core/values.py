"""What verbs return: outcomes, events, and snapshots for people. A snapshot is never a reason to run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import IntEnum
from typing import Any, Final, Literal


class Outcome(IntEnum):
    """How the action under a lease ended. Sent with the release."""

    NOT_STARTED = 0
    COMPLETED = 1
    FAILED = 2
    LOST = 3
    CANCELLED = 4
    PROCESS_ENDED = 5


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
    format_level: int = 1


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


EventKind = Literal["granted", "extended", "released", "expired", "revoked", "vacated"]


@dataclass(frozen=True, slots=True)
class LeaseEvent:
    """What happened to one lease. The events of a raft group are numbered, and every node gives an event the same number.

    Attributes:
        sequence: the event's number, larger than that of every earlier event, also across a restore. You can resume a watch after it.
        kind: ``"granted"``, ``"extended"`` (by hand, and only if you ask for it), ``"released"``, ``"expired"``, ``"revoked"``, or
            ``"vacated"``: the ``min_lease_time`` after an early release has passed, and the slot is free.
        name, slot, token, node_id: of the lease. ``node_id`` is the holder's name for people.
        reason: for a release, how the action ended: ``"completed"``, ``"failed"``, ``"lost"``, ``"cancelled"``, ``"not_started"``;
            ``"abandoned"``: the lease was granted to a caller that had given up; ``"process_ended"``: the holder's process died.
            For a revocation ``"marked"``: the lease ends when its holder confirms, or at its deadline; or ``"forced"``: it ended at
            once. Otherwise empty.
        cluster_time: when it happened, in seconds of cluster time.
        at: the same moment by the raft leader's wall clock, for people. None: the node that answered does not know it.
        worker_version: for a grant, the release of the program that holds the lease, if it says so.
    """

    sequence: int
    kind: EventKind
    name: str
    slot: int
    token: int
    node_id: str
    reason: str = ""
    cluster_time: float = 0.0
    # Not every node knows it.
    at: datetime | None = field(default=None, compare=False)
    worker_version: str | None = None


@dataclass(frozen=True, slots=True)
class WatchGap:
    """The nodes no longer know some events, so you missed them. List the leases again with ``leases``.

    A node keeps only the newest events. It also loses older ones when it loads a snapshot, and when the raft group is restored or formed
    again.

    Attributes:
        after: the number of the last event that you got.
        sequence: the watch continues after this number. It is smaller than ``after`` if the raft group never gave out that number.
        kind: always ``"gap"``.
    """

    after: int
    sequence: int
    kind: Literal["gap"] = field(default="gap", init=False)


@dataclass(frozen=True, slots=True)
class LeasePeriod:
    """One holder's time with a name. For people, never for deciding to run.

    Attributes:
        name, slot, token, node_id: of the lease.
        worker_version: which release of its program the holder runs, if it says so and the grant is still known.
        since: when it was granted. None: not known.
        until: when it ended, or will at the latest if it is ``"revoked"`` and not over. None: it goes on, or it is not known.
        held_for: seconds of cluster time from the grant to the end, or until now. None: the grant is not known any more.
        over: whether it has ended.
        end: why it ended, or will: ``"released"``, ``"expired"``, ``"revoked"``; empty while nothing ends it.
        reason: more about it, as in ``LeaseEvent.reason``.
    """

    name: str
    slot: int
    token: int
    node_id: str
    worker_version: str | None
    since: datetime | None
    until: datetime | None
    held_for: float | None
    over: bool
    end: Literal["", "released", "expired", "revoked"]
    reason: str = ""
