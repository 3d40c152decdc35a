"""The metrics of one node, in Prometheus's text format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from tenure.cluster.server.holders import Holder

_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})

GAUGES: Final[Mapping[str, tuple[str, str]]] = {
    "has_quorum": ("has_quorum", "1 if this node knows that a majority answers the raft leader."),
    "raft_leader": ("is_leader", "1 if this node is the raft leader."),
    "raft_term": ("term", "Raft term. It rises with each election."),
    "raft_commit_index": ("commit_index", "Index of the last committed log entry."),
    "raft_applied_index": ("applied_index", "Index of the last log entry that this node has applied."),
    "raft_last_index": ("last_index", "Index of the last log entry."),
    "raft_first_index": ("first_index", "Index of the first log entry that this node still has."),
    "journal_bytes": ("log_bytes", "Size of the log on disk."),
    "disk_free_bytes": ("disk_free_bytes", "Free space on the disk of the data directory."),
    "snapshot_seconds": ("snapshot_s", "Time that the last snapshot took."),
    "leases": ("leases", "Live leases."),
    "sessions": ("sessions", "Live sessions. A process has one for each lease time with auto_extend."),
    "waiters": ("waiters", "Requests that wait for a name. Only the raft leader has any."),
    "watchers": ("watchers", "Watches that wait for an event. Only the raft leader has any."),
    "clients": ("clients", "Connected clients."),
}
"""By metric, without the prefix: the key in the node's status, and what it means."""

COUNTERS: Final[Mapping[str, tuple[str, str]]] = {
    "journal_syncs_total": ("syncs", "Groups of log entries that were written and synced to disk."),
    "journal_sync_seconds_total": ("sync_s", "Time that these took."),
    "pauses_total": ("pauses", "Times that this process stood still for more than 20 ms when it should have run."),
    "pause_seconds_total": ("pause_s", "Time that it stood still."),
}

MEMBER_GAUGES: Final[Mapping[str, tuple[str, str]]] = {
    "member_connected": ("connected", "1 if this node is connected to the member."),
    "member_lag_entries": ("lag", "Log entries that the member does not have yet. Only the raft leader knows."),
}

NAME_GAUGES: Final[Mapping[str, str]] = {
    "leading": "Processes that hold the name.",
    "holder_since_timestamp_seconds": "When this holder got the name.",
    "previous_holder_until_timestamp_seconds": "When the last lease of the name ended, whose it was, and why.",
}


def text(status: Mapping[str, Any], present: Mapping[str, list[Holder]], previous: Mapping[str, Holder]) -> str:
    """Format a node's answer to STATUS, and the holders of the names to show."""
    return "\n".join([*_lines(status), *_names(present, previous), ""])


def _names(present: Mapping[str, list[Holder]], previous: Mapping[str, Holder]) -> Iterator[str]:
    samples: tuple[Mapping[str, Any], ...] = (
        {_labels(name=name): len(holders) for name, holders in present.items()},
        {
            _labels(name=name, slot=str(each.slot), holder=each.node_id): each.wall_s
            for name in present
            for each in present[name]
        },
        {_labels(name=name, holder=each.node_id, reason=each.reason): each.wall_s for name, each in previous.items()},
    )
    for (metric, says), values in zip(NAME_GAUGES.items(), samples, strict=True):
        yield from _labelled(metric, "gauge", f"{says} Only the raft leader shows it.", values)


def _lines(status: Mapping[str, Any]) -> Iterator[str]:
    values = {**status, "is_leader": status["role"] == "leader"}
    for kind, metrics in (("gauge", GAUGES), ("counter", COUNTERS)):
        for metric, (key, says) in metrics.items():
            if values.get(key) is not None:
                yield from _head(metric, kind, says)
                yield f"tenure_{metric} {_number(values[key])}"
    for metric, (key, says) in MEMBER_GAUGES.items():
        yield from _labelled(
            metric, "gauge", says, {_labels(member=each["node_id"]): each[key] for each in status["members"]}
        )
    refused = {_labels(limit=limit): count for limit, count in status["refused"].items()}
    yield from _labelled("refused_total", "counter", "Requests that were refused because a limit was reached.", refused)


def _labels(**values: str) -> str:
    return ",".join(f'{label}="{value.translate(_ESCAPES)}"' for label, value in values.items())


def _labelled(metric: str, kind: str, says: str, values: Mapping[str, Any]) -> Iterator[str]:
    known = {labels: value for labels, value in values.items() if value is not None}
    if known:
        yield from _head(metric, kind, says)
    for labels, value in known.items():
        yield f"tenure_{metric}{{{labels}}} {_number(value)}"


def _head(metric: str, kind: str, says: str) -> Iterator[str]:
    yield f"# HELP tenure_{metric} {says}"
    yield f"# TYPE tenure_{metric} {kind}"


def _number(value: float) -> str:
    return repr(value + 0)
