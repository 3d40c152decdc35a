"""``lock --cron``: choose one of the machines whose cron has started a command in the same minute.

A machine claims the minute that its own clock shows, which is the minute of the crontab entry however wrong that
clock is. The record lists the latest claims instead of only the highest minute, or else one clock that is a year ahead
would stop the job for a year.
"""

from __future__ import annotations

import json
import secrets
from typing import TYPE_CHECKING, Final

from tenure.core.limits import NAME_MAX_BYTES
from tenure.runtime.errors import CoordinationError, Indeterminate, UsageError, VersionConflictError

if TYPE_CHECKING:
    from tenure.core.api.records import AsyncRecords
    from tenure.core.values import Record

_PREFIX: Final = "tenure/cron/"
# For a job of every minute, this is also the number of minutes by which the machines' clocks may differ.
KEPT_CLAIMS: Final = 60
_MAX_UNANSWERED_WRITES: Final = 3


def claims_key(name: str) -> str:
    """Return the key of the record with the claims for the lease ``name``. Raises UsageError if it is too long."""
    longest = NAME_MAX_BYTES - len(_PREFIX)
    if len(name) > longest:
        raise UsageError(
            f"the name {name!r} is too long for --cron ({len(name)} characters)", f"use at most {longest} characters"
        )
    return _PREFIX + name


async def claim_minute(records: AsyncRecords, key: str, unix_time: float) -> bool:
    """Claim the minute that contains ``unix_time``, and return whether this call was the first to do so."""
    minute = str(int(unix_time // 60))
    claimant = secrets.token_hex(8)
    unanswered = 0
    while True:
        record = await records.get(key)
        claims = _claims(key, record)
        if minute in claims:
            return claims[minute] == claimant
        latest = [*claims.items(), (minute, claimant)][-KEPT_CLAIMS:]
        value = json.dumps({"claims": latest}).encode()
        try:
            await records.put(key, value, expected_version=0 if record is None else record.version)
        except VersionConflictError:
            continue
        except Indeterminate:
            # If the write was applied, no other machine will run the command. The next read tells.
            unanswered += 1
            if unanswered == _MAX_UNANSWERED_WRITES:
                raise
        else:
            return True


def _claims(key: str, record: Record | None) -> dict[str, str]:
    """Return the claimant of each minute, in the order of the claims."""
    if record is None:
        return {}
    try:
        return dict(json.loads(record.value)["claims"])
    except (ValueError, TypeError, KeyError):
        raise CoordinationError(
            f"the record {key!r} has an unexpected format, so it is unknown whether the command has run in this minute",
            "if a later release of tenure wrote it, run that release; otherwise delete the record",
        ) from None
