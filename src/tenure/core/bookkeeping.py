"""Tells the records that somebody would miss from tenure's own bookkeeping, which running processes write again.

After a store has lost writes, only the first kind needs an operator. Any process may be the only witness, including
one that has no jobs, so this module knows a little about their records.
"""

from __future__ import annotations

import json

from tenure.core.limits import (
    ELECTION_RECORDS,
    INCIDENT_RECORD,
    JOB_CONTROLS,
    JOB_RECORDS,
    JOB_REGISTRATIONS,
    RESTORES_RECORD,
    SCHEDULER_RECORDS,
)


def is_application_data(key: str, value: bytes) -> bool:
    """Return whether a record is the application's own, registers a durable job, or pauses a job or schedule."""
    if key.startswith((ELECTION_RECORDS, SCHEDULER_RECORDS)) or key in (INCIDENT_RECORD, RESTORES_RECORD):
        return False
    try:
        if key.startswith(JOB_REGISTRATIONS):
            return bool(json.loads(value)["kind"] == "job")
        if key.startswith(JOB_CONTROLS):
            control = json.loads(value)
            return bool(control.get("below")) or any(each.get("end_ms") is None for each in control.get("pauses", ()))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return True
    # A job's registration stands for its runs, and a schedule's runs are only its history.
    return not key.startswith(JOB_RECORDS)
