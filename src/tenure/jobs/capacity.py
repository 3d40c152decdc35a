"""Keeps jobs from filling a backend with limited capacity, because even finishing a run needs some free space."""

from __future__ import annotations

from typing import Final

from tenure.core.errors import Unavailable
from tenure.core.limits import FULL_THRESHOLD
from tenure.jobs.storage import JobStorage

# Below ``FULL_THRESHOLD``, the usage is read again after this time, or after writing this much.
CHECK_S: Final = 5.0
CHECK_BYTES: Final = 256 * 1024


async def usage(storage: JobStorage, written: int = 0) -> float:
    """Return the fraction of the capacity in use, or 0 if it is unlimited. ``written`` is the caller's new bytes."""
    if not storage.backend.limits_records:
        return 0.0
    shared, now = storage.shared, storage.monotonic()
    shared.written_since_check += written
    stale = now - shared.capacity_checked_at >= CHECK_S or shared.written_since_check >= CHECK_BYTES
    if stale or shared.capacity_used > FULL_THRESHOLD:
        shared.capacity_used = await storage.capacity_used()
        shared.capacity_checked_at, shared.written_since_check = now, 0
    return shared.capacity_used


async def check_room(storage: JobStorage, size: int) -> None:
    """Raise Unavailable if the backend is too full to accept a new run of about ``size`` bytes."""
    if (used := await usage(storage, size)) > FULL_THRESHOLD:
        raise Unavailable(
            f"the run was not submitted, because {used:.0%} of the Raft group's storage is used",
            "the rest is reserved so that open runs can finish; submit again when the backlog has shrunk",
        )
