"""Formats a node's metrics in the Prometheus text format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from tenure.cluster.protocol.status import NodeStatus
from tenure.core.holder_metrics import Holder, holder_lines, labels, metric_lines

GAUGES: Final[Mapping[str, tuple[str, str]]] = {
    "has_quorum": ("has_quorum", "1 if this node knows that the Raft leader is in contact with a majority."),
    "raft_leader": ("is_leader", "1 if this node is the Raft leader."),
    "raft_term": ("term", "Current Raft term. It increases with each election."),
    "raft_commit_index": ("commit_index", "Index of the last committed log entry."),
    "raft_applied_index": ("applied_index", "Index of the last log entry that this node has applied."),
    "raft_last_index": ("last_index", "Index of the last log entry."),
    "raft_first_index": ("first_index", "Index of the oldest log entry that this node still stores."),
    "journal_bytes": ("log_bytes", "Size of the Raft log on disk."),
    "disk_free_bytes": ("disk_free_bytes", "Free space on the disk that holds the data directory."),
    "snapshot_seconds": ("snapshot_s", "Duration of the last snapshot."),
    "leases": ("leases", "Number of active leases."),
    "sessions": ("sessions", "Number of active sessions. A process has one per lease time used with auto_extend."),
    "waiters": ("waiters", "Number of requests waiting for a lease. Always 0 on followers."),
    "watchers": ("watchers", "Number of watches waiting for an event. Always 0 on followers."),
    "clients": ("clients", "Number of connected clients."),
    "certificate_expiry_timestamp_seconds": ("certificate_expires_at", "Time at which the TLS certificate expires."),
    "certificate_expiring": ("certificate_expiring", "1 if the TLS certificate is about to expire, or has expired."),
}
"""Maps each metric name, without its prefix, to its attribute of the node's status and its help text."""

COUNTERS: Final[Mapping[str, tuple[str, str]]] = {
    "journal_syncs_total": ("syncs", "Number of times that log entries were written and synced to disk."),
    "journal_sync_seconds_total": ("sync_s", "Total time spent writing and syncing log entries."),
    "pauses_total": ("pauses", "Number of times that this process stalled for more than 20 ms."),
    "pause_seconds_total": ("pause_s", "Total time for which this process was stalled."),
}

MEMBER_GAUGES: Final[Mapping[str, tuple[str, str]]] = {
    "member_connected": ("connected", "1 if this node is connected to the member."),
    "member_lag_entries": ("lag", "Log entries by which the member lags behind. Known only to the Raft leader."),
}


def text(status: NodeStatus, holders: Mapping[str, Sequence[Holder]], now: float) -> str:
    """Format the metrics from a node's STATUS reply and the holders of the selected lease names."""
    return "\n".join([*_lines(status), *holder_lines(holders, now), ""])


def _lines(status: NodeStatus) -> Iterator[str]:
    for kind, metrics in (("gauge", GAUGES), ("counter", COUNTERS)):
        for metric, (key, help_text) in metrics.items():
            yield from metric_lines(metric, kind, help_text, {"": getattr(status, key)})
    for metric, (key, help_text) in MEMBER_GAUGES.items():
        members = {labels(member=each.node_id): getattr(each, key) for each in status.members}
        yield from metric_lines(metric, "gauge", help_text, members)
    refused = {labels(limit=limit): count for limit, count in status.refused.items()}
    yield from metric_lines(
        "refused_total", "counter", "Number of requests rejected because a limit was reached.", refused
    )
