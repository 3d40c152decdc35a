"""Converts what a job's function has returned to its stored form. A value that cannot be stored never fails a run."""

from __future__ import annotations

import contextlib
from typing import Any

from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tenure.jobs.attempt.invocation import RESERVED_BYTES, Invocation
from tenure.jobs.model import states
from tenure.jobs.model.class_names import home_of
from tenure.jobs.model.codec import encode
from tenure.jobs.model.records import RESULT_MAX_BYTES
from tenure.jobs.model.values import STORABLE_TYPES, pack
from tenure.observe.jobs import log_fields
from tenure.runtime import logs

logger = logs.Logger(__name__)


def stored_result(invocation: Invocation, value: object) -> list[Any]:
    """Return the ``StoredRun.result`` for this return value."""
    if value is None:
        return [None]
    job = invocation.job
    # The value has its own allowance on a Raft group, so that it never displaces the arguments or the steps' results.
    allowance = states.VALUES_KEPT_BYTES if invocation.storage.backend.limits_records else RESULT_MAX_BYTES
    max_bytes = max(0, min(allowance, RECORD_VALUE_MAX_BYTES - RESERVED_BYTES - len(encode(invocation.run))))
    # The message of an error could contain part of the value, so it is not logged.
    with contextlib.suppress(Exception):
        if _may_fit(value, max_bytes):
            return [pack(value, "the return value", max_bytes, home_of(job.function))]
    if not job.local.logged_return_value:
        job.local.logged_return_value = True
        # Many functions return something by accident, as a lambda does, so this is not a warning.
        logger.info(
            "job.return_value_not_stored name=%s type=%s hint=return at most %d bytes of JSON, with strings as keys",
            job.name, type(value).__name__, max_bytes, extra=log_fields(),
        )  # fmt: skip
    return []


def _may_fit(value: object, max_bytes: int) -> bool:
    """Refuse a huge or lazy value without converting it, which could use up the job's timeout or its memory."""
    size = 0
    pending: list[Any] = [value]
    while pending:
        item = pending.pop()
        # ``isinstance`` would evaluate a lazy object, and count as a use of a placeholder.
        kind = type(item)
        size += len(item) if issubclass(kind, (str, list, tuple, dict)) else 0
        if size > max_bytes or not issubclass(kind, STORABLE_TYPES):
            return False
        if issubclass(kind, (list, tuple, dict)):
            pending += [*item, *item.values()] if issubclass(kind, dict) else item
    return True
