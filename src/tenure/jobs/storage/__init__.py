"""The storage layer of jobs, which performs all of their backend reads and writes. See ``keys.py`` for the layout."""

from tenure.jobs.storage.job_storage import DUE_SOON_S, PENDING_S, JobStorage, UnreadableRecords
from tenure.jobs.storage.keys import (
    ID_MAX_CHARACTERS,
    NOTIFY,
    is_job_lease,
    is_queued,
    is_run_lease_of,
    is_worker_lease,
    job_name,
    name_slot,
    run_lease_name,
    slot,
)
from tenure.jobs.storage.messages import Message, Ready

__all__ = [
    "DUE_SOON_S",
    "ID_MAX_CHARACTERS",
    "NOTIFY",
    "PENDING_S",
    "JobStorage",
    "Message",
    "Ready",
    "UnreadableRecords",
    "is_job_lease",
    "is_queued",
    "is_run_lease_of",
    "is_worker_lease",
    "job_name",
    "name_slot",
    "run_lease_name",
    "slot",
]
