"""Where the data sets are, and how their backends are addressed."""

from __future__ import annotations

import zipfile
from datetime import datetime, timezone
from pathlib import Path
from typing import Final

HOME: Final = Path(__file__).parent
KINDS: Final = ("raft", "backup", "sqlite", "postgresql", "redis")
# A Raft node's address is part of its data. These are relative to the working directory, so they are always free.
URLS: Final = {"raft": "unix:node.sock", "backup": "unix:node.sock", "sqlite": "sqlite:///tenure.db"}
# The clocks are set back to this time, so that the data is years old on every machine that runs the tests.
WRITTEN: Final = datetime(2020, 6, 1, 12, tzinfo=timezone.utc)


def directory_of(commit: str) -> Path:
    return HOME / commit[:8]


def unpack(commit: str, kind: str, target: Path) -> None:
    with zipfile.ZipFile(directory_of(commit) / f"{kind}.zip") as archive:
        archive.extractall(target)
