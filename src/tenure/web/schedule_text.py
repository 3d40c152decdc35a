"""Describes a job's schedule in English."""

from __future__ import annotations

import contextlib
import functools
import re
from datetime import timezone
from typing import Final

from tenure.jobs.model.records import Registration
from tenure.jobs.model.times import Cron
from tenure.runtime.errors import UsageError

_UNITS_MS: Final = {"day": 86_400_000, "hour": 3_600_000, "minute": 60_000, "second": 1000}
# The formats in which Celery and APScheduler print their schedules.
_CELERY_EVERY: Final = re.compile(r"freq: ([\d.]+) (day|hour|minute|second)s?")
_CELERY_CRON: Final = re.compile(r"crontab: (.+) \(m/h/dM/MY/d\)")
_APSCHEDULER_EVERY: Final = re.compile(r"interval\[(?:(\d+) days?, )?(\d+):(\d+):([\d.]+)\]")
_APSCHEDULER_FIELD: Final = re.compile(r"(\w+)='([^']*)'")


def describe(about: Registration) -> str:
    """Describe a schedule, as in "Every 5 minutes". Unrecognized schedules are returned as they were written."""
    if about.times is None:
        return "When submitted"
    if about.every_ms:
        return _every(about.every_ms)
    if about.cron:
        return f"{_cron(about.cron) or about.cron} ({about.zone})"
    return _describe_external(about.times) or about.times


def _every(ms: int) -> str:
    unit, size = next(((unit, size) for unit, size in _UNITS_MS.items() if ms % size == 0), ("second", 1000))
    return f"Every {unit}" if ms == size else f"Every {ms / size:.10g} {unit}s"


@functools.lru_cache(maxsize=4096)
def _cron(expression: str) -> str | None:
    with contextlib.suppress(UsageError):
        return Cron(expression, timezone.utc).words()
    return None


def _describe_external(text: str) -> str | None:
    if found := _CELERY_EVERY.fullmatch(text):
        return _every(round(float(found[1]) * _UNITS_MS[found[2]]))
    if found := _APSCHEDULER_EVERY.fullmatch(text):
        return _every(
            round(
                sum(float(number or 0) * size for number, size in zip(found.groups(), _UNITS_MS.values(), strict=True))
            )
        )
    if found := _CELERY_CRON.fullmatch(text):
        return _external_cron(found[1].split())
    if text.startswith("cron["):
        given = dict(_APSCHEDULER_FIELD.findall(text))
        # APScheduler numbers weekdays from Monday, unlike cron, so numeric weekdays are not translated. Omitted fields
        # that are smaller than the given ones default to their minimum: hour=3 implies minute=0.
        if given.keys() <= {"minute", "hour", "day", "month", "day_of_week"} and not re.search(
            r"\d", given.get("day_of_week", "")
        ):
            minute = given.get("minute", "0")
            hour = given.get("hour", "*" if "minute" in given else "0")
            day = given.get("day", "1" if given.keys() == {"month"} else "*")
            return _external_cron([minute, hour, day, given.get("month", "*"), given.get("day_of_week", "*")])
    return None


def _external_cron(fields: list[str]) -> str | None:
    """Describe cron fields from Celery or APScheduler, or return None if both day fields are restricted.

    These schedulers require both the day of the month and the weekday to match, while cron requires only one of them.
    """
    return _cron(" ".join(fields)) if "*" in fields[2::2] else None
