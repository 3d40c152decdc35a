"""Everything that has an asyncio form, under its plain name: ``tenure.aio.LeaderElector`` is ``tenure.AsyncLeaderElector``.

>>> import asyncio, tenure
>>> async def main() -> None:
...     async with tenure.aio.local() as coordinator:
...         async with await coordinator.acquire("nightly-report") as lease:
...             print(lease.name)
>>> asyncio.run(main())
nightly-report
"""

from __future__ import annotations

from tenure.aio_elector import AsyncLeaderElector as LeaderElector
from tenure.aio_elector import AsyncLeaderGroupElector as LeaderGroupElector
from tenure.aio_latch import AsyncLeaderLatch as LeaderLatch
from tenure.cluster import embedded, shared_node
from tenure.cluster.client import AsyncCoordinator as Coordinator
from tenure.cluster.client import AsyncLease as Lease
from tenure.cluster.client import AsyncLeaseSet as LeaseSet
from tenure.cluster.client import AsyncRecords as Records
from tenure.cluster.client import AsyncRecordWatch as RecordWatch
from tenure.cluster.client import AsyncWatch as Watch
from tenure.cluster.client import ExtendOutcome
from tenure.cluster.client import connect_async as connect
from tenure.cluster.client.arguments import Seconds
from tenure.cluster.client.connect import awaitable
from tenure.context import assert_leader_async as assert_leader
from tenure.context import for_tasks
from tenure.recipes import AsyncLimit as Limit
from tenure.recipes import AsyncMigrationGate as MigrationGate
from tenure.recipes import AsyncSupervisor as Supervisor
from tenure.schedules import AsyncSchedule as Schedule
from tenure.serving import serve_async as serve
from tenure.strategic_elector import AsyncStrategicLeaderElector as StrategicLeaderElector

__all__ = [
    "Coordinator",
    "LeaderElector",
    "LeaderGroupElector",
    "LeaderLatch",
    "Lease",
    "LeaseSet",
    "Limit",
    "MigrationGate",
    "RecordWatch",
    "Records",
    "Schedule",
    "StrategicLeaderElector",
    "Supervisor",
    "Watch",
    "assert_leader",
    "connect",
    "extend_lease",
    "join",
    "join_or_connect",
    "local",
    "serve",
]

join = awaitable(embedded.join)
join_or_connect = awaitable(shared_node.join_or_connect)


def local(*, node_id: str | None = None) -> Coordinator:
    """Make a coordinator of this process alone, as ``tenure.local`` does. There is nothing to await."""
    return embedded.local(node_id=node_id).aio


async def extend_lease(lease_time: Seconds, name: str | None = None) -> ExtendOutcome:
    """Extend the lease that this asyncio action runs under: ``tenure.extend_lease`` to await."""
    return await for_tasks(await assert_leader(name), "tenure.extend_lease").extend(lease_time)
