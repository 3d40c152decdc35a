"""Makes the changes to a directory's entries durable."""

from __future__ import annotations

import os


def sync_directory(path: str) -> None:
    """Sync a directory, so that file creations, renames and deletions survive a power failure. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
