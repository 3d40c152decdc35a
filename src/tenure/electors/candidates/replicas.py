"""Which processes are the workers of one replica."""

from __future__ import annotations

import hashlib

from tenure.core.backend import Backend


def replica_of(backend: Backend, node_id: str, rank: int = 0, weight: float = 1.0) -> str:
    """Return a label that the workers of one replica share.

    They have the same node id apart from its ``:pid``, the same embedded node if any, and the same rank and weight.
    """
    host, _, pid = node_id.rpartition(":")
    if not (host and pid.isdigit()):
        host = node_id
    identity = repr((host, backend.embedded_address, rank, float(weight)))
    return hashlib.sha256(identity.encode()).hexdigest()[:12]
