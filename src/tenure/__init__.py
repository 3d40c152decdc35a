"""Leader election, leases and durable jobs, on an embedded Raft group or a database that you already run.

>>> import tenure
>>> with tenure.local() as coordinator:
...     elector = tenure.LeaderElector(coordinator)
...     elector.run_if_leader("nightly-report", lambda: "report written")
'report written'

Everything starts with a coordinator. ``tenure.local()`` creates one for a single process, ``tenure.connect(...)``
connects to a store such as PostgreSQL or to remote Raft nodes, and ``tenure.join("host:port", peers)`` runs a Raft node
inside this process. The rest of the API is the same for all three.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from tenure.runtime import lazy

if sys.platform == "win32":
    raise ImportError("tenure needs Linux, macOS or WSL. On Windows, run your application in WSL or in a container.")

__all__ = [
    "ActionFailed",
    "Cancel",
    "CoordinationError",
    "Coordinator",
    "Elected",
    "ElectionOptions",
    "FencedError",
    "Indeterminate",
    "LeaderElector",
    "LeaderGroupElector",
    "LeaderLatch",
    "Lease",
    "LeaseLost",
    "LeaseLostError",
    "Lock",
    "NonRetryableError",
    "NotDone",
    "NotLeaderError",
    "Skipped",
    "StrategicLeaderElector",
    "Unavailable",
    "UsageError",
    "aio",
    "assert_leader",
    "connect",
    "current_lease",
    "job",
    "join",
    "leader",
    "leader_only",
    "local",
    "recipes",
    "scheduled",
    "serve",
]

if TYPE_CHECKING:
    from tenure import aio as aio
    from tenure import recipes as recipes
    from tenure._connect import connect
    from tenure._connect_raft import join, local
    from tenure._coordinator import Coordinator
    from tenure._serve import serve
    from tenure.core.api.lease import Lease
    from tenure.electors import (
        ActionFailed,
        Elected,
        ElectionOptions,
        LeaderElector,
        LeaderGroupElector,
        LeaderLatch,
        LeaseLost,
        Skipped,
        assert_leader,
        current_lease,
        leader_only,
    )
    from tenure.electors.leadership.leader import leader
    from tenure.jobs import Cancel, NonRetryableError, NotDone, job, scheduled
    from tenure.recipes.lock import Lock
    from tenure.runtime.errors import (
        CoordinationError,
        FencedError,
        Indeterminate,
        LeaseLostError,
        NotLeaderError,
        Unavailable,
        UsageError,
    )
    from tenure.strategic.elector import StrategicLeaderElector
else:
    __getattr__ = lazy.loader(
        __name__,
        {
            "_connect": "connect",
            "_connect_raft": "join local",
            "_serve": "serve",
            "_coordinator": "Coordinator",
            "runtime.errors": "CoordinationError UsageError Unavailable Indeterminate "
            "LeaseLostError NotLeaderError FencedError",
            "core.api.lease": "Lease",
            "electors": "LeaderElector LeaderGroupElector LeaderLatch ElectionOptions "
            "leader_only current_lease assert_leader",
            "electors.leadership.leader": "leader",
            "electors.results": "Elected Skipped ActionFailed LeaseLost",
            "jobs": "Cancel job NonRetryableError NotDone scheduled",
            "recipes.lock": "Lock",
            "strategic.elector": "StrategicLeaderElector",
        },
    )

    def __dir__() -> list[str]:
        return __all__
