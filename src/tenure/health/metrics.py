"""Formats the result of the health check in the Prometheus text format."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tenure.core.holder_metrics import labels, metric_lines
from tenure.core.problems import Problem
from tenure.electors.reports.status import ElectionStatus


def problem_gauges(problems: Sequence[Problem] | None) -> str:
    """``problems`` is None if the check has no recent result."""
    series = {labels(area=each.area, subject=each.subject, kind=each.kind): 1 for each in problems or ()}
    lines = [
        *metric_lines("health_checked", "gauge", "1 if the health check has a result.", {"": problems is not None}),
        *metric_lines("problems", "gauge", "1 for each problem that the health check reports.", series),
    ]
    return "\n".join([*lines, ""])


def leader_gauges(elections: Iterable[ElectionStatus]) -> str:
    """Return the last success of each leader that has had one in all of its slots."""
    series = {labels(name=each.name): each.last_success.timestamp() for each in elections if each.last_success}
    about = "When the leader's function last succeeded, in its worst slot."
    return "\n".join([*metric_lines("leader_last_success_timestamp_seconds", "gauge", about, series), ""])
