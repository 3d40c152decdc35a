"""The metrics of one node, in Prometheus's text format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from tenure.core.holder_metrics import Holder, holder_lines, labels, metric_lines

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


def text(status: Mapping[str, Any], holders: Mapping[str, Sequence[Holder]], now: float) -> str:
    """Format a node's answer to STATUS, and the holders of the names to show."""
    return "\n".join([*_lines(status), *holder_lines(holders, now), ""])


def _lines(status: Mapping[str, Any]) -> Iterator[str]:
    values = {**status, "is_leader": status["role"] == "leader"}
    for kind, metrics in (("gauge", GAUGES), ("counter", COUNTERS)):
        for metric, (key, says) in metrics.items():
            yield from metric_lines(metric, kind, says, {"": values.get(key)})
    for metric, (key, says) in MEMBER_GAUGES.items():
        members = {labels(member=each["node_id"]): each[key] for each in status["members"]}
        yield from metric_lines(metric, "gauge", says, members)
    refused = {labels(limit=limit): count for limit, count in status["refused"].items()}
    yield from metric_lines(
        "refused_total", "counter", "Requests that were refused because a limit was reached.", refused
    )
