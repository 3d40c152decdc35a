"""The Raft backend: the node and its client. ``python -m cluster`` runs the command line."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tenure.runtime import lazy

__all__ = [
    "ClusterStatus",
    "MemberInfo",
    "MembershipChange",
    "Tls",
]

if TYPE_CHECKING:
    from tenure.cluster.net.tls import Tls
    from tenure.core.values import ClusterStatus, MemberInfo, MembershipChange
else:
    __getattr__ = lazy.loader(
        __name__,
        {
            "cluster.net.tls": "Tls",
            "core.values": "ClusterStatus MemberInfo MembershipChange",
        },
    )
