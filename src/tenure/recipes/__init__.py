"""Ready-made patterns built on leases: concurrency and rate limits, one-time migrations, and per-key workers."""

from tenure.electors.results import Skipped
from tenure.recipes.limit import AsyncLimit, Limit
from tenure.recipes.migration import (
    AlreadyApplied,
    AsyncMigrationGate,
    Failed,
    Migrated,
    MigrationGate,
    MigrationOutcome,
)
from tenure.recipes.supervisor import AsyncSupervisor, Supervisor

__all__ = [
    "AlreadyApplied",
    "AsyncLimit",
    "AsyncMigrationGate",
    "AsyncSupervisor",
    "Failed",
    "Limit",
    "Migrated",
    "MigrationGate",
    "MigrationOutcome",
    "Skipped",
    "Supervisor",
]
