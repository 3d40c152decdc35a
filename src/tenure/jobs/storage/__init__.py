"""The storage layer of jobs, which performs all of their backend reads and writes.

See ``keys.py`` for the layout of the records, and ``queues.py`` for their places in the backend's index.
"""

from tenure.jobs.storage import keys, queues
from tenure.jobs.storage.encoding import UnreadableRecords, readable_runs
from tenure.jobs.storage.job_storage import JobStorage
from tenure.jobs.storage.keys import (
    ID_MAX_CHARACTERS,
    NOTIFY,
    is_job_lease,
    is_run_lease_of,
    job_name,
    key_of,
    name_slot,
    run_key,
    run_lease_name,
    slot,
)
from tenure.jobs.storage.messages import Message

__all__ = [
    "ID_MAX_CHARACTERS",
    "NOTIFY",
    "JobStorage",
    "Message",
    "UnreadableRecords",
    "is_job_lease",
    "is_run_lease_of",
    "job_name",
    "key_of",
    "keys",
    "name_slot",
    "queues",
    "readable_runs",
    "run_key",
    "run_lease_name",
    "slot",
]
