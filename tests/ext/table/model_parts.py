"""The data classes of the reference model: leases, sessions and acquire parameters."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(eq=False)
class Lease:
    acq_id: bytes
    name: bytes
    slot: int
    token: int
    granted: int
    deadline: int
    lease_ms: int
    min_ms: int
    max_leaders: int
    session: int
    node_id: bytes
    metadata: bytes
    revoked: bool = False
    dead: bool = False


@dataclass(eq=False)
class Session:
    id: int
    deadline: int
    lease_ms: int
    node_id: bytes
    revoked_count: int = 0


@dataclass(frozen=True)
class Terms:
    """The parameters of an ACQUIRE or ACQUIRE_ALL operation."""

    acq_id: bytes
    lease_ms: int
    max_leaders: int
    min_ms: int
    session: int
    node_id: bytes
    metadata: bytes
