"""The commits whose data users may have stored. See docs/internals/contributing.md."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final

# The latest release. `.ci/run` upgrades from it, and rolls back to it.
RELEASED: Final = "0c57ea3366558213a92f9e0bf06023096c2fd8dc"
# One commit for each earlier version of a stored format, oldest first.
EARLIER_FORMATS: Final = (
    "eaefa2602334e4bfb9583375eb0262587f146b21",
    "caa6468c39664794b5d30bb827be704eaaa7841f",
)

_ROOT: Final = Path(__file__).resolve().parents[2]


def has_revision(revision: str) -> bool:
    """Return whether this checkout has the commit. A source ZIP has none, and a shallow clone has only the newest."""
    if not (_ROOT / ".git").exists() or not shutil.which("git"):
        return False
    # This fails if git refuses the repository, which must not pass for a missing commit.
    found = subprocess.check_output(
        ["git", "cat-file", "--batch-check"], input=f"{revision}^{{commit}}", cwd=_ROOT, text=True
    )
    return " commit " in found
