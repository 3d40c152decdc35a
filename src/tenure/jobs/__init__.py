"""Work that runs at certain times, in one process of many."""

from tenure.core.schedule_records import ScheduledRun, ScheduleState
from tenure.jobs.schedule import AsyncSchedule, Schedule, leader_scheduled

__all__ = [
    "AsyncSchedule",
    "Schedule",
    "ScheduleState",
    "ScheduledRun",
    "leader_scheduled",
]
