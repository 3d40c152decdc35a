"""The results of a migration. ``tenure`` itself exports the recipes, such as ``Limit`` and ``MigrationGate``."""

from tenure.recipes.migration import AlreadyApplied, Failed, Migrated, MigrationOutcome

__all__ = ["AlreadyApplied", "Failed", "Migrated", "MigrationOutcome"]
