"""See what your electors do: listeners, and the history and metrics that are built on them."""

from tenure.observe.history import (
    History,
    HistorySink,
    LoggingSink,
    MemorySink,
    Overlap,
    RunRecord,
    SQLiteSink,
    Takeover,
    overlaps,
    takeovers,
)
from tenure.observe.listeners import ElectionEvent, ElectionListener, flush
from tenure.observe.metrics import COUNTERS, HISTOGRAMS, MemoryMetrics, Metrics, Observed, PrometheusMetrics

__all__ = [
    "COUNTERS",
    "HISTOGRAMS",
    "ElectionEvent",
    "ElectionListener",
    "History",
    "HistorySink",
    "LoggingSink",
    "MemoryMetrics",
    "MemorySink",
    "Metrics",
    "Observed",
    "Overlap",
    "PrometheusMetrics",
    "RunRecord",
    "SQLiteSink",
    "Takeover",
    "flush",
    "overlaps",
    "takeovers",
]
