"""What services build from a lease again and again, ready to use."""

from tenure.limit import AsyncLimit, Limit
from tenure.migration import AlreadyApplied, AsyncMigrationGate, Failed, Migrated, MigrationGate, MigrationOutcome
from tenure.results import Skipped
from tenure.supervisor import AsyncSupervisor, Supervisor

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
