"""Counts the runs that one run has submitted.

They are read on demand, so that a child never has to write to its parent's record.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tenure.jobs.admin import search
from tenure.jobs.model.records import State, StoredRun, Submitted
from tenure.jobs.storage import JobStorage
from tenure.runtime.text import plural

# The order in which the states of children are shown.
STATES: Final[tuple[State, ...]] = (
    "failed", "in_doubt", "waiting", "running", "ready", "scheduled", "cancelled", "done",
)  # fmt: skip


@dataclass(frozen=True)
class Children:
    """The runs of one job that a parent has submitted.

    Attributes:
        prefix: the ids of all of them start with this text, which may be empty.
        counts: how many are in each state, in the order of ``STATES``.
        complete: false if the job has too many runs to read, so that the counts are lower limits.
        existing: how many ids were already in use, so that the parent submitted nothing for them.
        missing: how many children are not stored, usually because their retention has passed.
        others: how many runs have the prefix too, but were not submitted by this parent.
    """

    job: str
    prefix: str
    counts: dict[State, int]
    complete: bool
    existing: int
    missing: int
    others: int

    def notes(self) -> list[str]:
        """Return a sentence about each thing that the counts leave out."""
        notes = []
        if not self.complete:
            notes.append(f"There may be more, because only {search.COUNT_MAX:,} runs of {self.job} were read.")
        if self.existing:
            notes.append(
                f"Nothing was submitted for {plural(self.existing, 'id')} that an earlier run had used. "
                "A cancelled run keeps its id too, so submit its work under a new one."
            )
        if self.missing:
            notes.append(f"The counts leave out {plural(self.missing, 'run')} that the backend no longer keeps.")
        return notes


async def read_children(storage: JobStorage, parent: StoredRun) -> list[Children]:
    """Return a run's children, with one entry for each job."""
    return [await _count(storage, parent, job, submitted) for job, submitted in parent.submitted.items()]


async def _count(storage: JobStorage, parent: StoredRun, job: str, submitted: Submitted) -> Children:
    # A parent that has not completed may have got further in its list than its record says.
    prefix = submitted.prefix if parent.state == "done" else ""
    counted = await _find_and_count(storage, parent, job, prefix)
    if not prefix and counted.shared_prefix and counted.page.complete:
        # The record has no prefix for an unfinished parent, or after a second attempt, so use that of the children.
        prefix = counted.shared_prefix
        counted = await _find_and_count(storage, parent, job, prefix)
    found = counted.counts
    counts = {state: found[state] for state in STATES if found[state]}
    # A crash can lose the parent's count of new runs, but not the runs.
    new = max(submitted.new, found.total())
    missing = new - found.total() if counted.page.complete else 0
    existing = max(0, submitted.listed - new)
    return Children(job, prefix, counts, counted.page.complete, existing, missing, counted.of_other_parents)


async def _find_and_count(storage: JobStorage, parent: StoredRun, job: str, prefix: str) -> search.CountedRuns:
    query = search.RunQuery(prefix, parent=parent.key)
    return await search.find_and_count(storage, job, query, 1, None, read_max=search.COUNT_MAX)
