"""Remembers the recent changes of a group's voters, for display."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

CHANGES_KEPT: Final = 20


class VoterHistory:
    """``changes`` holds the Unix time in milliseconds, the address and the kind of each change, newest first."""

    def __init__(self) -> None:
        self.changes: deque[tuple[int, str, str]] = deque(maxlen=CHANGES_KEPT)
        self._voters: set[str] | None = None

    def note(self, voters: Iterable[str], wall_s: float) -> None:
        before, self._voters = self._voters, set(voters)
        if before is not None:
            for kind, addresses in (("removed", before - self._voters), ("added", self._voters - before)):
                self.changes.extendleft((int(wall_s * 1000), address, kind) for address in sorted(addresses))
