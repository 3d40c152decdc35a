"""Describes the store's incident for the dashboard, and records an admin's answer."""

from __future__ import annotations

from typing import Any

from tenure._coordinator import AsyncCoordinator
from tenure.jobs.admin.recovery import EFFECTS, STOP_ORIGINAL, affected_jobs, held_work, suggested_time, summary
from tenure.jobs.admin.typed_times import aware_time
from tenure.jobs.storage import JobStorage
from tenure.runtime.errors import UsageError


async def describe(coordinator: AsyncCoordinator) -> dict[str, Any]:
    """Return the open incident and the possible answers. ``id`` is 0 if there is none."""
    found = await coordinator.jobs.incident()
    affected = await affected_jobs(JobStorage(coordinator))
    shown: dict[str, Any] = {"id": "0", "affected": affected, "effects": EFFECTS, "warning": STOP_ORIGINAL}
    if found is not None:
        # An id can be too large for a JavaScript number.
        shown.update(id=str(found.id), summary=summary(found), held=held_work(found), suggested=suggested_time(found))
    return shown


async def answer(coordinator: AsyncCoordinator, params: dict[str, Any]) -> dict[str, Any]:
    """Record an answer to the incident with this ``id``. Raises UsageError if the request is invalid."""
    try:
        id = int(params["id"])
    except ValueError:
        raise UsageError("id must be a number") from None
    restored_to = aware_time(params["restored_to"], "the time of the restore") if params["restored_to"] else None
    await coordinator.jobs.answer_incident(params["answer"], restored_to=restored_to, id=id)
    return {"answered": params["answer"]}
