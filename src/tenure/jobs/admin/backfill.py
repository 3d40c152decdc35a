"""Makes up a skipped time, but only if it is certain that the time has not run.

A time is made up by the schedule's own worker, which removes it from the skipped times as it advances the cursor.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final

from tenure.jobs.model.records import MAKE_UP_MAX, Control, Cursor, Registration
from tenure.jobs.model.times import Plan, ms_of, run_id, zone_of
from tenure.jobs.storage import JobStorage, run_key
from tenure.runtime.errors import UsageError
from tenure.runtime.text import program, shell_word

NOT_RETRIED: Final = "a scheduled function is never retried, so do any missing work by hand"


async def _may_have_lost_writes(storage: JobStorage, since: float) -> bool:
    return any(period.ended >= since for period in (await storage.read_incidents()).periods)


async def make_up(storage: JobStorage, about: Registration, due: datetime) -> None:
    """Ask the job's workers to create the run of a skipped time, or raise UsageError."""
    if not isinstance(due, datetime) or due.utcoffset() is None:
        raise UsageError(f"due must be a datetime with a time zone, got {due!r}", "set its tzinfo")
    if about.kind not in ("job", "schedule"):
        raise UsageError(f"{about.name!r} is scheduled by {about.kind}, so tenure cannot make up its times", "omit due")
    due_ms = ms_of(due.timestamp())
    cursor = await storage.read(Cursor, about.name) or Cursor()
    await _check_skipped(storage, about, cursor, due_ms)

    def change(control: Control) -> None:
        # Somebody else may have requested times that were skipped after the cursor was read.
        control.make_up_ms = sorted(
            {due_ms, *(each for each in control.make_up_ms if each > cursor.last_ms or cursor.skip_of(each))}
        )
        if len(control.make_up_ms) > MAKE_UP_MAX:
            raise UsageError(
                f"{MAKE_UP_MAX} times of {about.name!r} are already waiting to be made up", "wait until they have run"
            )

    await storage.change_control(about.name, change)


async def _check_skipped(storage: JobStorage, about: Registration, cursor: Cursor, due_ms: int) -> None:
    id = run_id(due_ms)
    skip = cursor.skip_of(due_ms)
    refusal = f"the time {id} of {about.name!r} cannot be made up, because"
    listed = f"'{program()} jobs show {shell_word(about.name)}' lists the skipped times"
    if (run := await storage.peek(run_key(about.name, id))) is not None and not run.origin.unverified:
        advice = NOT_RETRIED if run.origin.single_attempt else "if it has failed, retry it"
        raise UsageError(f"{refusal} its run exists, and is {run.state}", advice)
    # The ends of a range may come from an earlier schedule.
    if skip is None or due_ms not in (skip.first_ms, skip.last_ms):
        plan = Plan(about.every_ms and about.every_ms / 1000, about.cron, 0, "latest", zone_of(about.zone))
        if skip is not None and not plan.includes(skip.first_ms, skip.last_ms):
            raise UsageError(
                f"{refusal} the schedule has changed", f"only the ends of an earlier range can be made up; {listed}"
            )
        if not plan.includes(due_ms):
            raise UsageError(f"{refusal} it is not in the schedule ({about.times})", listed)
    if due_ms > cursor.last_ms:
        raise UsageError(
            f"{refusal} the schedule has not passed it yet", "a worker runs or skips a time once the job is not paused"
        )
    if skip is None:
        raise UsageError(f"{refusal} it is not recorded as skipped, so it may have run", listed)
    if skip.reason == "lost_writes" or await _may_have_lost_writes(storage, due_ms / 1000):
        raise UsageError(f"{refusal} the store may have lost the record of its run", "check your own records")
