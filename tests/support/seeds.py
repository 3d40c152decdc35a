"""The seed of a test run. It is derived from the commit, so a commit always gets the same tests."""

from __future__ import annotations

import os
import subprocess
from functools import cache
from pathlib import Path


@cache
def first_seed() -> int:
    """Return ``TEST_SEED`` if it is set, or else a number from the commit's hash, or 0 outside a checkout."""
    if chosen := os.environ.get("TEST_SEED"):
        return int(chosen)
    try:
        commit = subprocess.check_output(
            ["git", "rev-parse", "HEAD"], cwd=Path(__file__).parent, stderr=subprocess.DEVNULL
        )
    except (OSError, subprocess.CalledProcessError):
        return 0
    return int(commit[:7], 16)
