"""What the page and Prometheus get to see of jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from tenure.cli.output import plain
from tenure.web.jobs import FAILURES, TROUBLES, Job

ROWS_MAX: Final = 100
TROUBLES_MAX: Final = 20
# Fewer runs give no ratio.
RATIO_RUNS: Final = 10
OPEN_STATES: Final = ("in_doubt", "failed", "retrying", "running", "waiting", "ready")
_OF_A_JOB: Final = (
    "name",
    "kind",
    "times",
    "written",
    "version",
    "paused",
    "below",
    "requested",
    "next_run",
    "usual",
    "usual_items",
)
_FILTERS: Final[dict[str, Callable[[Job], object]]] = {
    "all": lambda job: True,
    "trouble": lambda job: job.troubles,
    "running": lambda job: job.running,
    "paused": lambda job: job.paused,
}

Samples = Iterable[tuple[str, float | None]]
GAUGES: Final[dict[str, tuple[str, Callable[[Job], Samples]]]] = {
    "job_trouble": (
        "Runs that need a person, by what is wrong.",
        lambda job: [
            (f',kind="{kind}"', sum(each.count for each in job.troubles if each.kind == kind)) for kind in TROUBLES
        ],
    ),
    "job_recent_failures_ratio": (
        "The part of the newest runs that failed.",
        lambda job: (
            [("", sum(run.state in FAILURES for run in job.outcomes) / len(job.recent))]
            if len(job.recent) >= RATIO_RUNS
            else []
        ),
    ),
    "job_runs": (
        "Open runs of a job.",
        lambda job: [(f',state="{state}"', job.counts[state]) for state in OPEN_STATES if job.kind == "job"],
    ),
    "job_paused": ("1 if it is paused.", lambda job: [("", job.paused)]),
    "job_running_seconds": (
        "Age of the longest present try.",
        lambda job: [("", job.running[0].running_for if job.running else 0)],
    ),
    "job_oldest_run_timestamp_seconds": (
        "When the oldest open run came.",
        lambda job: [("", run.created) for run in job.open[:1]],
    ),
    "job_last_success_timestamp_seconds": (
        "When a run last went well.",
        lambda job: [
            ("", max((run.ended or 0 for run in job.outcomes if run.state in ("done", "sent")), default=None))
        ],
    ),
    "job_last_duration_seconds": (
        "How long the last good run took.",
        lambda job: [("", next((run.took for run in job.recent if run.state == "done"), None))],
    ),
}


def _row(job: Job) -> dict[str, Any]:
    recent = [
        {"id": run.id, "state": run.state, "began": run.began, "took": run.took, "node_id": run.node_id}
        for run in job.outcomes
    ]
    more = {"status": job.status, "counts": job.counts, "running": job.running[:1], "recent": recent}
    return {**{name: getattr(job, name) for name in _OF_A_JOB}, **more}


def overview(jobs: Sequence[Job], search: str, show: str) -> Any:
    """The first jobs whose names contain every word of ``search``, and what needs a person in any job."""
    words, wanted = search.lower().split(), _FILTERS.get(show, _FILTERS["all"])
    found = [job for job in jobs if wanted(job) and all(word in job.name.lower() for word in words)]
    troubles = [(job, trouble) for job in jobs for trouble in job.troubles]
    return plain(
        {
            "counts": {name: sum(bool(matches(job)) for job in jobs) for name, matches in _FILTERS.items()},
            "statuses": Counter(job.status for job in jobs),
            "found": len(found),
            "jobs": [_row(job) for job in found[:ROWS_MAX]],
            "troubles": [{"job": _row(job), **plain(trouble)} for job, trouble in troubles[:TROUBLES_MAX]],
        }
    )


def details(job: Job, id: str | None) -> Any:
    """One job with its recent runs and its most urgent open ones. The run ``id`` is among them if it is known."""
    order = {state: place for place, state in enumerate(OPEN_STATES)}
    urgent = sorted(job.open, key=lambda run: order.get(run.state, len(order)))[:ROWS_MAX]
    urgent += [run for run in job.open if run.id == id and run not in urgent]
    return plain({**_row(job), "troubles": job.troubles, "open": urgent, "history": job.recent})


def gauges(jobs: Sequence[Job] | None) -> str:
    """In Prometheus' text format. ``jobs`` is None if they could not be read."""
    lines = ["# HELP tenure_jobs_readable 1 if the records of jobs could be read.", "# TYPE tenure_jobs_readable gauge"]
    lines.append(f"tenure_jobs_readable {int(jobs is not None)}")
    for gauge, (meaning, samples) in GAUGES.items():
        lines += [f"# HELP tenure_{gauge} {meaning}", f"# TYPE tenure_{gauge} gauge"]
        for job in jobs or ():
            # Other schedulers allow any text as a name.
            name = job.name.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
            lines += [
                f'tenure_{gauge}{{name="{name}"{more}}} {value:.15g}'
                for more, value in samples(job)
                if value is not None
            ]
    return "\n".join(lines) + "\n"
