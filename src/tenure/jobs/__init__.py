"""Work that one process of many does: jobs that are finished through kills, and functions that run at certain times."""

from tenure.core.jobs.registry import JobState
from tenure.core.jobs.runs import Doubt, RunState
from tenure.core.jobs.schedules import ScheduledRun
from tenure.core.jobs.verbs import AsyncJobs, Jobs
from tenure.jobs.decorator import AsyncJob, Job, job
from tenure.jobs.options import JobOptions
from tenure.jobs.schedule import AsyncSchedule, Schedule, leader_scheduled
from tenure.jobs.steps import AsyncRun, NotDone, Run

__all__ = [
    "AsyncJob",
    "AsyncJobs",
    "AsyncRun",
    "AsyncSchedule",
    "Doubt",
    "Job",
    "JobOptions",
    "JobState",
    "Jobs",
    "NotDone",
    "Run",
    "RunState",
    "Schedule",
    "ScheduledRun",
    "job",
    "leader_scheduled",
]
