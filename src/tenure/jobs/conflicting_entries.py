"""Finds the entries of a ``submit_many`` call that have the id of an earlier entry, but other arguments."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from tenure.core.arguments import shown
from tenure.jobs.model.records import StoredRun
from tenure.runtime.errors import UsageError

# A list can be of any length, so an entry is compared with its own batch and with about this many of the first ids.
REMEMBERED_MAX: Final = 100_000
_ENCODER: Final = json.JSONEncoder(sort_keys=True)


class ConflictingEntries:
    """The ids that one call has seen so far, each with a hash of its first arguments."""

    def __init__(self) -> None:
        self._earlier: dict[str, int] = {}
        self._conflicts = 0
        self._first_conflict = ""

    def first_of_each(self, batch: Sequence[StoredRun]) -> list[StoredRun]:
        """Return the batch's first run with each id, and note those that have other arguments."""
        first: dict[str, StoredRun] = {}
        hashes: dict[str, int] = {}
        for run in batch:
            own = hash(_ENCODER.encode(run.args))
            if hashes.setdefault(run.id, self._earlier.get(run.id, own)) != own:
                self._conflicts += 1
                self._first_conflict = self._first_conflict or run.id
            first.setdefault(run.id, run)
        if len(self._earlier) < REMEMBERED_MAX:
            self._earlier.update(hashes)
        return list(first.values())

    def raise_if_any(self) -> None:
        if self._conflicts:
            raise UsageError(
                f"submit_many got the id {shown(self._first_conflict)} again with other arguments. It has left out "
                f"such entries ({self._conflicts} in all), and submitted the others",
                "give each run its own id",
            )
