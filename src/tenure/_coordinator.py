"""``Coordinator`` and ``AsyncCoordinator``, the application's entry points to a backend.

The jobs package is imported on first use, so that applications without jobs do not load it.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final

from tenure.core.api.coordinator import AnyCoordinator, AsyncBaseCoordinator, BaseCoordinator
from tenure.core.limits import JOB_REGISTRATIONS
from tenure.core.problems import Problem
from tenure.core.requests import Requests
from tenure.health.check import find_problems
from tenure.health.elections import check_elections
from tenure.runtime.errors import Unavailable
from tenure.runtime.steps import without_loop

if TYPE_CHECKING:
    from tenure.jobs.admin.api import AsyncJobs, Jobs


async def _has_losses(requests: Requests) -> bool:
    """Return whether the store may have lost writes.

    An incident is a problem even without jobs, because their registrations may be among the lost writes.
    """
    if (known := requests.backend.known_losses()) is None:
        with contextlib.suppress(Unavailable):
            known = await requests.losses()
    return bool(known)


async def _job_problems(coordinator: AnyCoordinator) -> list[Problem]:
    requests = coordinator._requests("problems")
    if not await requests.records(JOB_REGISTRATIONS.encode(), limit=1) and not await _has_losses(requests):
        return []
    from tenure.jobs.admin.api import job_problems

    return await job_problems(coordinator)


_AREAS: Final = (check_elections, _job_problems)


class Coordinator(BaseCoordinator):
    """Acquires leases and reports who holds them.

    Create a coordinator with ``connect``, ``join`` or ``local``, and share it within the process: it is safe to use
    from multiple threads, event loops and tasks. Use it as a context manager, or call ``close``. A coordinator from
    ``connect`` or ``local`` also shuts down once it has been garbage-collected and holds no leases. One from ``join``
    keeps running, because it is a Raft node.

    In a forked child, the coordinator opens a new connection and does not inherit the parent's leases. A coordinator
    from ``local`` cannot be used after a fork, and raises ``UsageError``.
    """

    @property
    def aio(self) -> AsyncCoordinator:
        """The asyncio interface of this coordinator. It can be used from any event loop."""
        return AsyncCoordinator(self)

    @property
    def jobs(self) -> Jobs:
        """The job administration API: inspect runs, pause jobs and resolve in-doubt steps, across all processes."""
        from tenure.jobs.admin.api import Jobs

        return Jobs(self)

    def problems(self) -> list[Problem]:
        """Return everything that needs an operator's attention: in the backend, then in elections, then in jobs.

        An empty list means that all is well. If the backend is unreachable or has no quorum, this method does not
        raise. It returns that problem within about the coordinator's timeout, and omits whatever follows from it.

        Raises:
            UsageError: the coordinator is closed.
        """
        return without_loop(find_problems(self, *_AREAS))


class AsyncCoordinator(AsyncBaseCoordinator):
    """The asyncio version of ``Coordinator``, available from ``tenure.aio`` or as ``coordinator.aio``.

    It can be used from several event loops. Cancellation is safe: if a cancelled call is granted a lease, the lease is
    released automatically.

    >>> import asyncio, tenure
    >>> async def main() -> str:
    ...     async with tenure.aio.local() as coordinator:
    ...         async with await coordinator.acquire("reindex") as lease:
    ...             return lease.name
    >>> asyncio.run(main())
    'reindex'
    """

    _blocking: Coordinator

    @property
    def blocking(self) -> Coordinator:
        """The blocking interface of this coordinator, for use from threads."""
        return self._blocking

    @property
    def jobs(self) -> AsyncJobs:
        """See ``Coordinator.jobs``."""
        from tenure.jobs.admin.api import AsyncJobs

        return AsyncJobs(self)

    async def problems(self) -> list[Problem]:
        """See ``Coordinator.problems``."""
        return await find_problems(self, *_AREAS)
