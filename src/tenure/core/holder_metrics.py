"""Prometheus metrics about the holders of selected leases, exported by both Raft nodes and the dashboard.

The metrics are gauges computed from the backend's state, so workers need no instrumentation, and the values do not
depend on how many processes export them or when those processes started.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

# For each lease name, a store keeps the events of roughly the last RECENT_MAX leases. It deletes them once the name has
# been unused for RECENT_S seconds.
RECENT_MAX: Final = 8
RECENT_S: Final = 600.0

NAME_GAUGES: Final[Mapping[str, str]] = {
    "leading": "Number of processes that hold the lease.",
    "holder_since_timestamp_seconds": "Unix time at which this holder acquired the lease.",
    "previous_holder_until_timestamp_seconds": "Unix time at which the previous lease ended, by holder and reason.",
    "recent_lease_ends": f"Number of leases that ended in the last ten minutes, by reason. Capped at {RECENT_MAX}.",
}
_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


class Holder(NamedTuple):
    """A current or former lease holder.

    ``wall_s`` is the Unix time at which the lease began or, if ``reason`` is set, ended. It is None if unknown.
    """

    node_id: str
    slot: int
    token: int
    wall_s: float | None
    reason: str = ""


def holder_lines(holders: Mapping[str, Sequence[Holder]], now: float) -> Iterator[str]:
    """Format the metrics for each lease name. Former holders must be ordered by when their leases ended."""
    leading, since, previous, ends = samples = [dict[str, Any]() for _ in NAME_GAUGES]
    for name, known in holders.items():
        current = [each for each in known if not each.reason]
        former = [each for each in known if each.reason][-RECENT_MAX:]
        leading[labels(name=name)] = len(current)
        for each in current:
            since[labels(name=name, slot=str(each.slot), holder=each.node_id)] = each.wall_s
        for each in former[-1:]:
            previous[labels(name=name, holder=each.node_id, reason=each.reason)] = each.wall_s
        recent = [each for each in former if each.wall_s is not None and now - each.wall_s < RECENT_S]
        ends.update(Counter(labels(name=name, reason=each.reason) for each in recent))
    for (metric, help_text), values in zip(NAME_GAUGES.items(), samples, strict=True):
        yield from metric_lines(metric, "gauge", help_text, values)


def labels(**values: str) -> str:
    return "{" + ",".join(f'{label}="{value.translate(_ESCAPES)}"' for label, value in values.items()) + "}"


def metric_lines(metric: str, kind: str, help_text: str, values: Mapping[str, float | None]) -> Iterator[str]:
    """Format one metric. The keys of ``values`` are results of ``labels``, or empty. Unknown values are skipped."""
    known = {key: value for key, value in values.items() if value is not None}
    if known:
        yield f"# HELP tenure_{metric} {help_text}"
        yield f"# TYPE tenure_{metric} {kind}"
    for key, value in known.items():
        # Adding 0 turns a bool into a number.
        yield f"tenure_{metric}{key} {value + 0!r}"
