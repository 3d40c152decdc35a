"""The types that coordinators and ``leader`` return, for use in type annotations and ``match`` statements."""

from tenure._coordinator import AsyncCoordinator
from tenure.core.api.lease import AsyncLease
from tenure.core.api.lease_set import AsyncLeaseSet, LeaseSet
from tenure.core.api.records import AsyncRecords, Records
from tenure.core.api.watch import AsyncRecordWatch, AsyncWatch, RecordWatch, Watch
from tenure.core.problems import Problem
from tenure.core.promises import Promises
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
from tenure.electors.leadership.leader import AsyncLeaderService, LeaderService

__all__ = [
    "AsyncCoordinator",
    "AsyncLeaderService",
    "AsyncLease",
    "AsyncLeaseSet",
    "AsyncRecordWatch",
    "AsyncRecords",
    "AsyncWatch",
    "ExtendOutcome",
    "Extended",
    "LeaderGroupState",
    "LeaderInfo",
    "LeaderService",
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
