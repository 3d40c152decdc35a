"""The admin's commands for jobs and runs, from the JSON that the dashboard sends."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final

from tenure.core.coordinator import AsyncCoordinator
from tenure.core.errors import UsageError
from tenure.jobs import bulk
from tenure.jobs.admin import AsyncJobs
from tenure.jobs.records import error_text
from tenure.jobs.storage import JobStorage

BATCH_MAX: Final = 100
_FOR_RUNS: Final = ("retry", "cancel", "resolve", "supply")


async def execute(coordinator: AsyncCoordinator, asked: dict[str, Any]) -> dict[str, Any]:
    """A command for runs has either ``id``, or ``runs`` with an object for each. Raises UsageError for a bad request."""
    jobs, command, name = coordinator.jobs, asked["command"], asked["name"]
    if command in ("pause", "resume", "run_now"):
        await getattr(jobs, command)(name)
    elif command == "dismiss":
        await jobs.dismiss_duplicates(name)
    elif command not in _FOR_RUNS:
        raise UsageError(f"command must be one of pause, resume, run_now, dismiss, {', '.join(_FOR_RUNS)}")
    elif "runs" not in asked:
        await _for_run(jobs, asked)
    else:
        runs = _field(asked, "runs", list)
        if len(runs) > BATCH_MAX:
            raise UsageError(f"runs must have at most {BATCH_MAX} elements", "send several requests")
        tokens = {_field(run, "id", str): run.get("token") for run in runs}
        errors = await bulk.for_runs(
            JobStorage(coordinator), list(tokens), lambda id: _for_run(jobs, {**asked, "id": id, "token": tokens[id]})
        )
        return {"done": command, "errors": [{"id": id, "error": error_text(e.detail)} for id, e in errors.items()]}
    return {"done": command}


def _for_run(jobs: AsyncJobs, asked: dict[str, Any]) -> Awaitable[None]:
    command, name, id = asked["command"], asked["name"], _field(asked, "id", str)
    if command == "retry":
        return jobs.retry(name, id, version=asked.get("version"), clear_suspect=asked.get("clear_suspect", False))
    if command == "cancel":
        return jobs.cancel(name, id)
    if command == "supply":
        return jobs.resolve(name, id, done=True, step=_field(asked, "step", str), result=asked.get("result"))
    # The token is required, so that an answer settles only the call that the admin has seen.
    done, token = _field(asked, "done", bool), _field(asked, "token", int)
    return jobs.resolve(
        name, id, done=done, token=token, result=asked.get("result"), new_key=asked.get("new_key", False)
    )


def _field(value: object, name: str, kind: type) -> Any:
    if not isinstance(value, dict) or type(value.get(name)) is not kind:
        raise UsageError(f"send JSON with {name} ({kind.__name__})")
    return value[name]
