"""Forgets runs that ended long ago, and the verdicts on their steps."""

from __future__ import annotations

import math
from typing import Final

from tenure.core.errors import VersionConflictError
from tenure.core.jobs.runs import Marker, Suspect, Swept, Verdict, decode
from tenure.core.jobs.schedules import RUNS_KEPT
from tenure.core.jobs.times import Plan
from tenure.core.runtime.steps import settled
from tenure.jobs.claim import Definition
from tenure.jobs.options import seconds

SWEEPS_PER_KEEP: Final = 24


def sweep_pause(job: Definition, plan: Plan | None) -> float:
    """Seconds between two sweeps. Frequent times would leave many records in a part of ``keep``."""
    frequent = RUNS_KEPT * plan.every_ms / 1000 if plan and plan.every_ms else math.inf
    return max(min(seconds(job.options.keep) / SWEEPS_PER_KEEP, frequent), job.poll)


async def take_turn(job: Definition, pause: float) -> bool:
    """Whether this process should sweep now. A record holds the time of the last sweep, so short scripts take their turns, too."""
    ledger, key = job.ledger, f"job/swept/{job.ledger.name}"
    last, now = await ledger.get(key), ledger.now()
    if last is not None and abs(now - decode(Swept, key, last.value).at) < pause:
        return False
    try:
        await ledger.write(key, Swept(now), expected_version=last.version if last else 0)
    except VersionConflictError:
        return False
    return True


async def sweep(job: Definition) -> None:
    """Delete what is older than ``keep``, unless an open run needs it. Of scheduled runs, keep the newest instead."""
    ledger = job.ledger
    before = ledger.now() - seconds(job.options.keep)
    # Listed before the open runs: whatever run needs one of these exists by then.
    markers = [marker for _, marker in await ledger.all(Marker, ledger.prefix("done"))]
    verdicts = await ledger.all(Verdict, ledger.prefix("verdict"))
    # Twice: a loop may set an item aside and end during one listing.
    runs = [*await ledger.open_runs(), *await ledger.open_runs()] if markers or verdicts else []
    births, ids = {run.birth for run in runs}, {run.id for run in runs}
    scheduled = sorted(
        (each for each in markers if each.due_ms is not None and each.parent is None), key=lambda each: each.due_ms or 0
    )
    others = [each for each in markers if (each.due_ms is None or each.parent is not None) and each.at < before]
    for marker in (*scheduled[:-RUNS_KEPT], *others):
        if job.stopping.is_set():
            return
        if marker.birth not in births and marker.id not in ids:
            async with ledger.holding(marker.id) as lease:
                # Another process may have swept it, and the id may have run again.
                if lease is not None and await ledger.marker(marker.id) == marker:
                    await settled(ledger.records.delete(ledger.key("done", marker.id), lease=lease))
    for key, verdict in verdicts:
        if verdict.at < before and key.split("/")[3] not in births and not job.stopping.is_set():
            await settled(ledger.records.delete(key))
    for key, suspect in await ledger.all(Suspect, ledger.prefix("twice")):
        if suspect.listed < before:
            await settled(ledger.records.delete(key))
