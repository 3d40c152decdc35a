"""Opens coordinators that embed a Raft node. Separate from ``_connect`` so that store users never import Raft code."""

from __future__ import annotations

from tenure._connect import awaitable
from tenure.cluster.embedded import join as join
from tenure.cluster.embedded import local as local
from tenure.cluster.net.secrets import Secrets as Secrets
from tenure.cluster.net.secrets import read_secrets as read_secrets
from tenure.cluster.net.tls import Tls as Tls
from tenure.cluster.shared_node import join_or_connect
from tenure.core.coordinator import AsyncCoordinator

join_async = awaitable(join)
join_or_connect_async = awaitable(join_or_connect)


def local_async(*, node_id: str | None = None) -> AsyncCoordinator:
    """The asyncio version of ``tenure.local``. It returns immediately, so do not await it."""
    return local(node_id=node_id).aio
