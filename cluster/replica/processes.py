"""The state that the processes of a replica share."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, NamedTuple

from tenure.runtime.errors import CoordinationError


class Observations(NamedTuple):
    """Since when the node has seen the conditions that lead to a repair or an alarm, on the machine's clock.

    A server may replace its workers every few seconds, so the next process continues from these.

    Attributes:
        unreached_since: for each peer to which the node is not connected.
        delay_ms: how much busy threads of the application delay the node, or did when they last were busy.
        group_down_since: since when no replica that responds has a leader.
        warn_at: when the replica's present wait becomes a warning.
    """

    unreached_since: Mapping[str, float] = {}
    members_since: float | None = None
    leaderless_since: float | None = None
    delayed_since: float | None = None
    delay_ms: int = 0
    group_down_since: float = inf
    warn_at: float = inf


@dataclass(frozen=True, slots=True)
class ReplicaState:
    """What all processes of a replica share. It outlasts the process that runs the node.

    Attributes:
        started_at: when the first process started, in seconds since the Unix epoch.
        address: the advertised address, once it is known.
        cluster_id: the group's id, once it is stored.
        ready: the replica has taken its place in the group. This stays true, whatever happens to other replicas.
        problem: why the replica is not ready, or why its node has stopped.
        drained: the replica has closed, so no further process needs to run its node.
        predecessors: the ids of the groups from which that group was recovered.
        rollout_ready: the platform may stop the next replica. Nothing resets this while the replica has a process.
        managed: the replica has ``discover``, or its static group was resized.
    """

    started_at: float
    address: str = ""
    cluster_id: bytes = b""
    ready: bool = False
    problem: CoordinationError | None = None
    drained: bool = False
    predecessors: tuple[bytes, ...] = ()
    rollout_ready: bool = False
    managed: bool = False
    observations: Observations = field(default_factory=Observations)


class Processes:
    """The processes that make up a replica. This base class is for a replica that consists of a single one."""

    def __init__(self, started_at: float) -> None:
        self.state = ReplicaState(started_at)

    def publish(self, **changes: Any) -> None:
        """Change attributes of ``state``."""
        self.state = replace(self.state, **changes)

    def has_successor(self) -> bool:
        """Return whether a process that is not closing would take over the node."""
        return False
