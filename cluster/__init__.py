"""The Raft backend: the node and its client. ``python -m cluster`` runs the command line."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tenure.core.runtime import lazy

__all__ = [
    "ClusterStatus",
    "MemberInfo",
    "Tls",
    "join_or_connect",
]

if TYPE_CHECKING:
    from tenure._connect_raft import join_or_connect
    from tenure.cluster.net.tls import Tls
    from tenure.core.values import ClusterStatus, MemberInfo
else:
    __getattr__ = lazy.loader(
        __name__,
        {
            "cluster.net.tls": "Tls",
            "_connect_raft": "join_or_connect",
            "core.values": "ClusterStatus MemberInfo",
        },
    )
