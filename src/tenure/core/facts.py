"""What a backend tells the health check about itself. The rules that judge it are in ``health/backend.py``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """What one node of a Raft group reports about itself.

    Attributes:
        has_old_data: it has the data with which it voted before it was removed, or had begun to catch up.
        wanted_voters: the number of voters in its settings, or 0 without ``discover``.
        delay_ms, delayed_s: by how much the application's threads delay each of its steps, and for how long they have.
        disk_free_bytes: None if the node has no disk.
        expiring_certificate: the file and the Unix time of its expiry, if a certificate is due for renewal.
        certificate_problem: why its certificate or its renewed files cannot be used, or an empty string.
        waiting: why it has no leader, or an empty string.
        zone: its failure domain, which is its machine by default.
        running_s: how long its replica has been running.
    """

    address: str
    has_data: bool = True
    has_old_data: bool = False
    wanted_voters: int = 0
    delay_ms: int = 0
    delayed_s: float = 0.0
    disk_free_bytes: int | None = None
    disk_total_bytes: int = 0
    expiring_certificate: tuple[str, float] | None = None
    certificate_problem: str = ""
    waiting: str = ""
    zone: str = ""
    running_s: float = 0.0


@dataclass(frozen=True, slots=True)
class GroupFacts:
    """A Raft group, according to its leader or else to the node with the most recent data.

    Attributes:
        nodes: the voters and other replicas that responded.
        wanted_voters: the number of voters that a managed group keeps, or 0 for a static group.
        unchanged_s: how long the voters and that number have been the same.
        formed: whether any of the nodes has seen a group.
        wanted_id: the ``cluster_id`` in the settings, or an empty string.
        awaited: without a quorum, the voters whose data none of the nodes has.
        leaderless_s: how long there has been no leader, or None if there is a quorum.
        silent_s: for each voter, how long it has not responded to the leader. Empty without a quorum.
        stalled_s: likewise, how long it has lacked committed entries without storing any.
        refusals: for each node that is running but fails the handshake, the reason and the remedy.
        locked_out: the same for each node that refuses the secret or certificate of this check.
        tls_failures: the reason, for those of them with which TLS itself fails.
        second_group: an address at which there is another group, or an empty string.
    """

    voters: tuple[str, ...]
    nodes: tuple[NodeFacts, ...] = ()
    wanted_voters: int = 0
    unchanged_s: float = 0.0
    spares: int = 0
    formed: bool = True
    wanted_id: str = ""
    awaited: tuple[str, ...] = ()
    leaderless_s: float | None = None
    silent_s: Mapping[str, float] = field(default_factory=dict)
    stalled_s: Mapping[str, float] = field(default_factory=dict)
    refusals: Mapping[str, str] = field(default_factory=dict)
    locked_out: Mapping[str, str] = field(default_factory=dict)
    tls_failures: Mapping[str, str] = field(default_factory=dict)
    replace_after_s: float = 0.0
    second_group: str = ""


@dataclass(frozen=True, slots=True)
class BackendFacts:
    """The state of a backend that has responded.

    Attributes:
        now: the server's Unix time.
        grants_in_s: the seconds left in the grace period, or 0.
        used: the fraction of its capacity that is in use, or 0 if that is unlimited or unknown.
        group: None unless the backend is a Raft group.
        recovering: the grace period is running, and follows a crash, failover or restore instead of a first start.
    """

    now: float
    grants_in_s: float = 0.0
    used: float = 0.0
    group: GroupFacts | None = None
    recovering: bool = False
