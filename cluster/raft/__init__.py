"""The replicated log: an implementation of Raft that uses pysyncobj 0.3.17 for elections.

This package handles log entries, membership and snapshots. It treats commands as opaque bytes, so it does not depend on
leases or clients. ``RaftNode`` is imported lazily, so that only processes that start a node load pysyncobj.

Comments that start with "Safeguard" refer to the table of hazards in docs/internals/raft.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tenure.cluster.raft.config import RaftConfig

if TYPE_CHECKING:
    from tenure.cluster.raft.node import RaftNode

__all__ = ["RaftConfig", "RaftNode"]


def __getattr__(name: str) -> Any:
    if name == "RaftNode":
        from tenure.cluster.raft.node import RaftNode

        return RaftNode
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
