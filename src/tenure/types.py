"""The types that coordinators return, for use in type annotations and ``match`` statements."""

from tenure._coordinator import AsyncCoordinator
from tenure.core.lease import AsyncLease
from tenure.core.lease_set import AsyncLeaseSet, LeaseSet
from tenure.core.problems import Problem
from tenure.core.promises import Promises
from tenure.core.records import AsyncRecords, Records
from tenure.core.values import (
    Extended,
    ExtendOutcome,
    LeaderGroupState,
    LeaderInfo,
    LeaderState,
    LeaseEvent,
    LeaseInfo,
    LeasePeriod,
    NotHeld,
    Outcome,
    Record,
    Unknown,
    WatchGap,
)
from tenure.core.watch import AsyncRecordWatch, AsyncWatch, RecordWatch, Watch

__all__ = [
    "AsyncCoordinator",
    "AsyncLease",
    "AsyncLeaseSet",
    "AsyncRecordWatch",
    "AsyncRecords",
    "AsyncWatch",
    "ExtendOutcome",
    "Extended",
    "LeaderGroupState",
    "LeaderInfo",
    "LeaderState",
    "LeaseEvent",
    "LeaseInfo",
    "LeasePeriod",
    "LeaseSet",
    "NotHeld",
    "Outcome",
    "Problem",
    "Promises",
    "Record",
    "RecordWatch",
    "Records",
    "Unknown",
    "Watch",
    "WatchGap",
]
