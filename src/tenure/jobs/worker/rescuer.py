"""Makes sure that no run stays claimed by a worker that is not executing it."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import Final

from tenure.jobs.attempt.claim import Claim, ClaimStage, Worker
from tenure.jobs.attempt.rescue import rescue_all
from tenure.jobs.model import states
from tenure.jobs.worker.periodic import PeriodicTasks
from tenure.runtime.errors import VersionConflictError

# How soon to try again when a dead worker's transaction still holds the lease of a run.
AGAIN_S: Final = 0.5
# The claim that creates a run is watched for this long if its outcome is unknown, because it may still be in flight.
IN_FLIGHT_S: Final = 120.0
IN_FLIGHT_POLL_S: Final = 2.0
# How often one worker checks that the runs of new resolutions have been woken.
RESOLVED_POLL_S: Final = 30.0


class Rescuer:
    """Requeues the runs of dead workers, and clears this worker's own claims after their attempts.

    The ring reports most deaths at once. One worker also checks all running runs periodically, which finds those of
    ``job.run`` and the claims that arrived after their worker's death.

    Args:
        worker: returns the current worker, or None while there is no lease.
        is_responsible: returns whether this worker makes the periodic check.
    """

    def __init__(
        self, periodic_tasks: PeriodicTasks, worker: Callable[[], Worker | None], is_responsible: Callable[[], bool]
    ) -> None:
        self._storage = periodic_tasks.storage
        self._worker = worker
        self._is_responsible = is_responsible
        self._checker = periodic_tasks.add(self._check)
        self._clearer = periodic_tasks.add(self._clear_all)
        self._waker = periodic_tasks.add(self._wake_resolved)
        self._unsettled: dict[Claim, float] = {}

    @property
    def has_unsettled(self) -> bool:
        return bool(self._unsettled)

    def poll(self) -> None:
        if self._is_responsible():
            self.check()
            self._waker.request(RESOLVED_POLL_S)

    async def _wake_resolved(self) -> float:
        await self._storage.wake_resolved()
        return math.inf

    def check(self) -> None:
        self._checker.request()

    async def died(self, name: str) -> None:
        if (worker := self._worker()) is None or not await rescue_all(self._storage, worker, dead=[name]):
            self._checker.request(AGAIN_S)

    async def _check(self) -> float:
        if (worker := self._worker()) is None:
            return AGAIN_S
        # This worker's own unsettled claims are no deaths, so they must be cleared first.
        await self._clear_all()
        return math.inf if await rescue_all(self._storage, worker) else AGAIN_S

    def ended(self, claim: Claim) -> None:
        if claim.stage is not ClaimStage.SETTLED:
            self._unsettled[claim] = self._storage.monotonic() + IN_FLIGHT_S
            self._clearer.request()

    async def _clear_all(self) -> float:
        """Release the claims of attempts whose outcome could not be saved, or whose claim was never confirmed."""
        for claim, until in list(self._unsettled.items()):
            # When the lease has ended, the run is no longer claimed, and the ring requeues it.
            is_over = claim.worker.lease._state.over()
            if is_over or await self._clear(claim) or self._storage.monotonic() > until:
                self._unsettled.pop(claim, None)
        return IN_FLIGHT_POLL_S if self._unsettled else math.inf

    async def _clear(self, claim: Claim) -> bool:
        while (run := await self._storage.peek(claim.key)) is not None:
            if claim.worker.is_executing(claim.key):
                return False
            with contextlib.suppress(VersionConflictError):
                if run.owner == claim.owner and run.execution.ahead and claim.stage is ClaimStage.CLAIMED:
                    states.never_started(run)
                    await self._storage.apply(run, states.handed_back(run))
                elif run.owner == claim.owner:
                    await self._storage.apply(run, states.abandoned(run))
                elif run.revision == claim.run.revision and not claim.token:
                    # The claiming write may still be in flight. Changing the run's version makes it fail.
                    await self._storage.save(run)
                return True
        return bool(claim.run.revision)
