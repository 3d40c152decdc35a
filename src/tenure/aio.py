"""The asyncio API, under the same names as the blocking one.

>>> import asyncio, tenure
>>> async def main() -> None:
...     async with tenure.aio.local() as coordinator:
...         async with await coordinator.acquire("reindex") as lease:
...             print(lease.name)
>>> asyncio.run(main())
reindex
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tenure._connect import connect_async as connect
from tenure._coordinator import AsyncCoordinator as Coordinator
from tenure._serve import serve_async as serve
from tenure.core.api.lease import AsyncLease as Lease
from tenure.electors.context import assert_leader_async as assert_leader
from tenure.electors.context import extend_lease_async as extend_lease
from tenure.electors.leadership.calls import heartbeat
from tenure.electors.leadership.latch import AsyncLeaderLatch as LeaderLatch
from tenure.electors.leadership.leader import leader_async as leader
from tenure.electors.leadership.stop_events import AsyncStopEvent as StopEvent
from tenure.electors.runs.tasks import AsyncLeaderElector as LeaderElector
from tenure.electors.runs.tasks import AsyncLeaderGroupElector as LeaderGroupElector
from tenure.jobs.decorators import job_async as job
from tenure.jobs.decorators import scheduled_async as scheduled
from tenure.recipes.limit import AsyncLimit as Limit
from tenure.recipes.lock import AsyncLock as Lock
from tenure.recipes.migration import AsyncMigrationGate as MigrationGate
from tenure.recipes.supervisor import AsyncSupervisor as Supervisor
from tenure.runtime import lazy
from tenure.strategic.elector import AsyncStrategicLeaderElector as StrategicLeaderElector

__all__ = [
    "Coordinator",
    "LeaderElector",
    "LeaderGroupElector",
    "LeaderLatch",
    "Lease",
    "Limit",
    "Lock",
    "MigrationGate",
    "StopEvent",
    "StrategicLeaderElector",
    "Supervisor",
    "assert_leader",
    "connect",
    "extend_lease",
    "heartbeat",
    "job",
    "join",
    "leader",
    "local",
    "scheduled",
    "serve",
]

# The Raft backend is imported on first use, because an application on a store does not need it.
if TYPE_CHECKING:
    from tenure._connect_raft import join_async as join
    from tenure._connect_raft import local_async as local
else:
    __getattr__ = lazy.loader(
        __name__, {"join": "tenure._connect_raft.join_async", "local": "tenure._connect_raft.local_async"}
    )

    def __dir__() -> list[str]:
        return __all__
