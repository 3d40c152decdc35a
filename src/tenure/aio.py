"""The asyncio API, without the ``Async`` prefix: ``tenure.aio.LeaderElector`` is ``AsyncLeaderElector``.

>>> import asyncio, tenure
>>> async def main() -> None:
...     async with tenure.aio.local() as coordinator:
...         async with await coordinator.acquire("nightly-report") as lease:
...             print(lease.name)
>>> asyncio.run(main())
nightly-report
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tenure.runtime import lazy

__all__ = [
    "Coordinator",
    "LeaderElector",
    "LeaderGroupElector",
    "LeaderLatch",
    "Lease",
    "Limit",
    "Lock",
    "MigrationGate",
    "StrategicLeaderElector",
    "Supervisor",
    "assert_leader",
    "connect",
    "extend_lease",
    "job",
    "join",
    "leader",
    "local",
    "scheduled",
    "serve",
]

if TYPE_CHECKING:
    from tenure._connect import connect_async as connect
    from tenure._connect_raft import join_async as join
    from tenure._connect_raft import local_async as local
    from tenure._coordinator import AsyncCoordinator as Coordinator
    from tenure._serve import serve_async as serve
    from tenure.core.api.lease import AsyncLease as Lease
    from tenure.electors import AsyncLeaderElector as LeaderElector
    from tenure.electors import AsyncLeaderGroupElector as LeaderGroupElector
    from tenure.electors import AsyncLeaderLatch as LeaderLatch
    from tenure.electors.context import assert_leader_async as assert_leader
    from tenure.electors.context import extend_lease_async as extend_lease
    from tenure.electors.leadership.leader import leader_async as leader
    from tenure.jobs.decorators import job_async as job
    from tenure.jobs.decorators import scheduled_async as scheduled
    from tenure.recipes import AsyncLimit as Limit
    from tenure.recipes import AsyncMigrationGate as MigrationGate
    from tenure.recipes import AsyncSupervisor as Supervisor
    from tenure.recipes.lock import AsyncLock as Lock
    from tenure.strategic import AsyncStrategicLeaderElector as StrategicLeaderElector
else:
    __getattr__ = lazy.loader(
        __name__,
        {
            "_connect": "connect=connect_async",
            "_connect_raft": "join=join_async local=local_async",
            "_serve": "serve=serve_async",
            "_coordinator": "Coordinator=AsyncCoordinator",
            "core.api.lease": "Lease=AsyncLease",
            "electors": "LeaderElector=AsyncLeaderElector LeaderGroupElector=AsyncLeaderGroupElector "
            "LeaderLatch=AsyncLeaderLatch",
            "electors.context": "assert_leader=assert_leader_async extend_lease=extend_lease_async",
            "electors.leadership.leader": "leader=leader_async",
            "jobs.decorators": "job=job_async scheduled=scheduled_async",
            "recipes": "Limit=AsyncLimit MigrationGate=AsyncMigrationGate Supervisor=AsyncSupervisor",
            "recipes.lock": "Lock=AsyncLock",
            "strategic": "StrategicLeaderElector=AsyncStrategicLeaderElector",
        },
    )

    def __dir__() -> list[str]:
        return __all__
