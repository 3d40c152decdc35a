"""Applies an application's migrations in order, and then starts its background work."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from tenure.core.api.coordinator import AsyncBaseCoordinator
from tenure.electors.leadership.service import ServiceTask
from tenure.electors.options import ElectionOptions
from tenure.electors.reports.presence import Participation, error_message
from tenure.electors.runs.cancellation import hide_task, until_done
from tenure.electors.runs.run import OUTAGE
from tenure.recipes.migration import AsyncMigrationGate, Failed, Migrated, MigrationOutcome
from tenure.runtime import logs

log = logs.Logger(__name__)

# One attempt waits this long for the lease. The next one notices if somebody has applied the migration by hand.
ATTEMPT_WAIT_S: Final = 2.0
# The pause after a failure doubles each time.
PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 30.0
# A migration that has kept a process waiting for this long is a problem.
OVERDUE_S: Final = 600.0
_NO_BACKEND: Final = (
    "the backend is unavailable. If this rollout adds embedded nodes, apply the migration by hand, because their Raft "
    "group cannot form before the rollout goes on"
)


class Migration(NamedTuple):
    id: str
    migrate: Callable[[], Awaitable[object]]
    is_applied: Callable[[], Awaitable[bool]]
    options: ElectionOptions


class _ReportingGate(AsyncMigrationGate):
    """A gate whose runs are published at once, so that the health check sees a migration that kills its process."""

    def __init__(self, coordinator: AsyncBaseCoordinator, migration: Migration) -> None:
        super().__init__(coordinator, migration.options)
        self.report = Participation(coordinator, migration.id, "migration", migration.options)
        self._elector._uses = self.report


class Startup(ServiceTask):
    """Retries each migration until it is applied, and then calls ``start_work``. Stopping lets a migration finish."""

    def __init__(
        self, coordinator: AsyncBaseCoordinator, migrations: Sequence[Migration], start_work: Callable[[], None]
    ) -> None:
        super().__init__("startup")
        self._coordinator = coordinator
        self._migrations = migrations
        self._start_work = start_work
        # Whether the current attempt has called the migration.
        self._has_begun = False
        self._probe: asyncio.Task[bool] | None = None

    async def all_applied(self, timeout_s: float) -> bool:
        """Ask ``is_applied`` now, so that all processes of a replica answer a probe alike. Callers share one check."""
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._check_all())
        done, _ = await asyncio.wait({self._probe}, timeout=timeout_s)
        return any(not each.cancelled() and each.result() for each in done)

    async def _check_all(self) -> bool:
        try:
            for migration in self._migrations:
                if not await migration.is_applied():
                    return False
        except Exception:
            # The attempts report this error.
            return False
        return True

    async def _main(self) -> None:
        try:
            for migration in self._migrations:
                await self._apply(migration)
                if self.closing:
                    return
            self._start_work()
        except Exception:
            log.exception("application.start_failed")

    def _interrupt(self, task: asyncio.Task[None]) -> None:
        if not self._has_begun:
            task.cancel()

    async def _apply(self, migration: Migration) -> None:
        gate = _ReportingGate(self._coordinator, migration)
        overdue = f"The migration is not applied after {OVERDUE_S:g} s, so this process has not started its work."
        timer = asyncio.get_running_loop().call_later(OVERDUE_S, gate.report.warn, overdue)
        try:
            await self._retry(gate, migration)
        finally:
            timer.cancel()
            gate.report.leave(orderly=True)

    async def _retry(self, gate: _ReportingGate, migration: Migration) -> None:
        backoff_s = PAUSE_S
        logged_reason = ""
        while not (outcome := await self._attempt(gate, migration)).applied:
            pause_s = PAUSE_S if isinstance(outcome, Failed) else 0.0
            if isinstance(outcome, Failed) and (self._has_begun or not isinstance(outcome.cause, OUTAGE)):
                pause_s = backoff_s
                backoff_s = min(2 * backoff_s, PAUSE_MAX_S)
                log.error("migration.failed id=%s again_in_s=%g", migration.id, pause_s, exc_info=outcome.cause)
                gate.report.warn(error_message(outcome.cause, "Its work waits for the migration, which failed with "))
            else:
                reason = _NO_BACKEND if isinstance(outcome, Failed) else "its lease is not free"
                if reason != logged_reason:
                    log.warning("migration.waiting id=%s reason=%s", migration.id, reason)
                    logged_reason = reason
            self._has_begun = False
            if self.closing:
                return
            await asyncio.sleep(pause_s)
        self._has_begun = False
        gate.report.applied()
        if isinstance(outcome, Migrated):
            log.info("migration.applied id=%s seconds=%.1f", migration.id, outcome.seconds)

    async def _attempt(self, gate: _ReportingGate, migration: Migration) -> MigrationOutcome:
        async def is_applied() -> bool:
            found = await migration.is_applied()
            if self.closing and not self._has_begun:
                # A function in a thread has outlasted the cancellation.
                raise asyncio.CancelledError
            return found

        async def migrate() -> None:
            self._has_begun = True
            log.info("migration.started id=%s", migration.id)
            await migration.migrate()

        # In a task of its own, a CancelledError from the application's code differs from a request to stop.
        running = asyncio.create_task(gate.run(migration.id, migrate, is_applied))
        hide_task(running)
        if interruption := await until_done(running):
            raise interruption
        try:
            return running.result()
        except asyncio.CancelledError:
            return Failed(migration.id, RuntimeError("the function was cancelled, but not by tenure"))
        except Exception as error:
            return Failed(migration.id, error)
