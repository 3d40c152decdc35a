"""A migration that takes longer than the 30-second timeout of gunicorn's workers."""

from __future__ import annotations

from pathlib import Path

from tests.integrations.support_migrations import release_with_a_migration


def test_migration_of_35_seconds(tmp_path: Path) -> None:
    release_with_a_migration(tmp_path, 35)
