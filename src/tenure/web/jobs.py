"""What the page and Prometheus see of jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime, timezone
from typing import Any, Final

from tenure.cli.output import plain
from tenure.core.jobs.registry import JobState
from tenure.core.jobs.runs import Doubt

RUNS_MAX: Final = 100
OPEN_STATES: Final = ("ready", "running", "waiting", "in_doubt", "failed")


def overview(jobs: Sequence[JobState], twice: Sequence[Doubt]) -> dict[str, Any]:
    """Each job with its last run and the counts of its open ones, and the oldest runs that need a person."""
    rows = [
        {
            **{field: plain(getattr(job, field)) for field in ("name", "kind", "times", "next_run", "paused", "error")},
            "last": plain(job.runs[0]) if job.runs else None,
            "open": Counter(run.state for run in job.open),
        }
        for job in jobs
    ]
    stuck = [run for job in jobs for run in job.stuck]
    return {"jobs": rows, "stuck": plain(stuck[:RUNS_MAX]), "twice": plain(list(twice[:RUNS_MAX]))}


def gauges(jobs: Sequence[JobState], twice: Sequence[Doubt]) -> str:
    """In Prometheus' text format. The name of a job needs no escaping."""
    now, doubled = datetime.now(timezone.utc), Counter(call.job for call in twice)
    jobs = [job for job in jobs if job.kind == "job"]
    lines = ["# HELP tenure_job_runs Open runs of a job.", "# TYPE tenure_job_runs gauge"]
    for job in jobs:
        counts = Counter[str](run.state for run in job.open)
        lines += [f'tenure_job_runs{{name="{job.name}",state="{state}"}} {counts[state]}' for state in OPEN_STATES]
    lines += ["# HELP tenure_job_oldest_run_seconds Age of the oldest open run.", "# TYPE tenure_job_oldest_run_seconds gauge"]
    for job in jobs:
        oldest = min((run.created for run in job.open if run.created), default=now)
        lines.append(f'tenure_job_oldest_run_seconds{{name="{job.name}"}} {(now - oldest).total_seconds():.0f}')
    lines += ["# HELP tenure_job_twice Calls that may have happened twice.", "# TYPE tenure_job_twice gauge"]
    lines += [f'tenure_job_twice{{name="{job.name}"}} {doubled[job.name]}' for job in jobs]
    return "\n".join(lines) + "\n"
