"""Computes the scheduled times of cron and interval schedules, as integer milliseconds since the Unix epoch."""

from __future__ import annotations

import re
from datetime import datetime, timedelta, timezone, tzinfo
from typing import Final, Literal, get_args
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import cronsim

from tenure.core import arguments
from tenure.core.limits import SCHEDULE_EVERY_MAX_MS, SCHEDULE_EVERY_MIN_MS, SCHEDULE_JITTER_MAX_MS
from tenure.jobs.model.records import LocalTime
from tenure.runtime.errors import UsageError

CatchUp = Literal["latest", "none", "all"]
EPOCH: Final = datetime(1970, 1, 1, tzinfo=timezone.utc)
_LATEST_MS: Final = 250_000_000_000_000
_WEEKDAY_RANGES: Final = (
    "a range of weekdays must ascend, and SUN counts as 0, so write 7 for a Sunday at its end, as in MON-7 or FRI-7,MON"
)
_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class Every:
    """An interval schedule. It is aligned to the Unix epoch, so all processes agree regardless of when they started."""

    def __init__(self, interval_ms: int) -> None:
        self._interval_ms = interval_ms

    def after(self, at_ms: int) -> int:
        """Return the first scheduled time after ``at_ms``."""
        return self.newest(at_ms) + self._interval_ms

    def newest(self, at_ms: int) -> int:
        """Return the last scheduled time at or before ``at_ms``."""
        return at_ms // self._interval_ms * self._interval_ms


class Cron:
    """A cron schedule in a given time zone. Daylight saving time changes are handled by the cronsim library."""

    def __init__(self, expression: object, zone: tzinfo) -> None:
        if not isinstance(expression, str):
            raise UsageError(f"cron must be a string, got {type(expression).__name__}", 'for example, "30 4 * * *"')
        self._expression = _ALIASES.get(expression.strip().lower(), expression)
        if len(self._expression.split()) != 5:
            # Six-field expressions are rejected as ambiguous: the extra field means seconds in some tools and the year
            # in others.
            hint = f'write "minute hour day month weekday", or one of {", ".join(_ALIASES)}; for seconds, use every='
            raise UsageError(f"cron={expression!r} is not a cron expression with five fields", hint)
        self._zone = zone
        try:
            self.after(0)
        except (cronsim.CronSimError, StopIteration) as error:
            is_weekday_range = "day-of-week" in str(error) and "-" in self._expression.split()[-1]
            raise UsageError(
                f"cron={expression!r} is not a cron expression that matches any time: {error}",
                _WEEKDAY_RANGES if is_weekday_range else 'write "minute hour day month weekday"',
            ) from None

    def after(self, at_ms: int) -> int:
        # When daylight saving time repeats an hour, cronsim may first return times from the earlier pass. Skip those.
        times = map(_ms, cronsim.CronSim(self._expression, moment(at_ms, self._zone)))
        return next(time_ms for time_ms in times if time_ms > at_ms)

    def newest(self, at_ms: int) -> int:
        found = _ms(next(cronsim.CronSim(self._expression, moment(at_ms + 1000, self._zone), reverse=True)))
        # Iterating backwards can miss times in an hour repeated by daylight saving time, so also search forwards.
        while (later := self.after(found)) <= at_ms:
            found = later
        return found

    @property
    def follows_elapsed_time(self) -> bool:
        """Whether a repeated hour runs twice. As in cron, it does unless both the minute and the hour are fixed."""
        return any(field.startswith("*") for field in self._expression.split()[:2])

    @property
    def has_week_and_weekday(self) -> bool:
        """Whether seven days in a row are combined with a weekday, which is how Celery selects a first Saturday."""
        _, _, day, _, weekday = self._expression.split()
        if day.startswith("*") or weekday.startswith("*"):
            return False
        days = cronsim.CronSim(self._expression, EPOCH).days
        return any(days.issuperset(range(first, first + 7)) for first in days)

    def words(self) -> str:
        """Return a human-readable description, such as "At 02:00 every day"."""
        return str(cronsim.CronSim(self._expression, moment(0, self._zone)).explain())


def _ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)


def _offset_s(at_ms: int, zone: tzinfo) -> int:
    return round((moment(at_ms, zone).utcoffset() or timedelta()).total_seconds())


def moment(at_ms: int, zone: tzinfo) -> datetime:
    return datetime.fromtimestamp(at_ms // 1000, zone)


def _is_local_zone_offset(offset: timezone) -> bool:
    """Return whether ``offset`` is the standard or daylight saving offset of a local time zone that has both."""
    year = datetime.now(timezone.utc).year
    names = {datetime(year, month, 1, tzinfo=timezone.utc).astimezone().tzname() for month in (1, 7)}
    return len(names) == 2 and offset.tzname(None) in names


def zone_of(value: object) -> tzinfo:
    """Convert a time zone name or ``tzinfo`` to a ``tzinfo``. Raises UsageError if it is unknown or unsuitable."""
    if isinstance(value, timezone) and _is_local_zone_offset(value):
        # Such a fixed offset comes from ``datetime.now().astimezone()``. Processes started in summer and in winter
        # would have different offsets, and a daily job would run twice.
        raise UsageError(
            f"timezone={value} is only today's offset of the local time zone, and ignores daylight saving time",
            'pass the name of the time zone, such as "Europe/Berlin"',
        )
    if isinstance(value, tzinfo):
        # A pytz zone does not adjust its offset across daylight saving changes, so look up the ZoneInfo of the same
        # name.
        name = getattr(value, "zone", None)
        if name is None:
            return value
        value = name
    try:
        return ZoneInfo(str(value))
    except (ZoneInfoNotFoundError, ValueError, OSError):
        hint = 'pass an IANA name such as "Europe/Berlin"; if the name is correct, install the tzdata package'
        raise UsageError(f"timezone={value!r} is not a known time zone", hint) from None


def at(ms: int) -> datetime:
    """Convert Unix milliseconds to a UTC ``datetime``, clamping out-of-range values written by a faulty clock."""
    return EPOCH + timedelta(milliseconds=min(max(ms, 0), _LATEST_MS))


def ms_of(seconds: float) -> int:
    return round(seconds * 1000)


def run_id(due_ms: int) -> str:
    """Return the run id for a scheduled time, which is that time in ISO 8601 format."""
    return at(due_ms).isoformat(timespec="milliseconds" if due_ms % 1000 else "seconds").replace("+00:00", "Z")


def is_run_id(id: str) -> bool:
    """Return whether the text has the format of ``run_id``."""
    return re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{3})?Z", id) is not None


class Plan:
    """A job's validated schedule. Takes the arguments of ``tenure.scheduled``, and raises UsageError if invalid."""

    def __init__(
        self, every: object, cron: object, jitter: object, catch_up: object, zone: tzinfo = timezone.utc
    ) -> None:
        if (every is None) == (cron is None):
            raise UsageError("a schedule needs either every= or cron=", "pass exactly one of them")
        if catch_up not in get_args(CatchUp):
            raise UsageError(f'catch_up must be "latest", "none" or "all", got {catch_up!r}')
        self.every_ms = (
            None
            if every is None
            else arguments.duration_ms(every, "every", SCHEDULE_EVERY_MIN_MS, SCHEDULE_EVERY_MAX_MS)
        )
        self._ticks: Every | Cron = Cron(cron, zone) if self.every_ms is None else Every(self.every_ms)
        self.cron = None if cron is None else str(cron)
        self.jitter_ms = arguments.duration_ms(jitter, "jitter", 0, SCHEDULE_JITTER_MAX_MS)
        self.catch_up = catch_up
        self.zone = zone

    def after(self, at_ms: int) -> int:
        """Return the first scheduled time after ``at_ms``."""
        return self._ticks.after(at_ms)

    def newest(self, at_ms: int) -> int:
        """Return the last scheduled time at or before ``at_ms``."""
        return self._ticks.newest(at_ms)

    def includes(self, *times_ms: int) -> bool:
        return all(self.newest(each) == each for each in times_ms)

    def check_days(self) -> None:
        """Raise UsageError for days that are almost certainly a mistake. A stored schedule may still have them."""
        if isinstance(self._ticks, Cron) and self._ticks.has_week_and_weekday:
            raise UsageError(
                f"cron={self.cron!r} would run on each of those days of the month, and also on that weekday every week",
                'for the first Saturday of a month, write "0 22 * * SAT#1", and for the last, "0 22 * * 6L"; '
                "if you mean both, declare two schedules",
            )

    def local_time(self, at_ms: int) -> LocalTime | None:
        """Return a scheduled time as this process reads it, or None if no rules of a time zone are involved."""
        if self.cron is None or isinstance(self.zone, timezone):
            return None
        return LocalTime(at_ms, str(self.zone), _offset_s(at_ms, self.zone))

    def own_moment(self, theirs: LocalTime) -> int:
        """Return when this process reaches a local time that a worker with other rules for the time zone has read."""
        if not isinstance(self._ticks, Cron) or theirs.zone != str(self.zone):
            return theirs.at_ms
        if theirs.offset_s == _offset_s(theirs.at_ms, self.zone):
            return theirs.at_ms
        if self._ticks.follows_elapsed_time and self.includes(theirs.at_ms):
            return theirs.at_ms
        on_their_clock = moment(theirs.at_ms, timezone(timedelta(seconds=theirs.offset_s)))
        return _ms(on_their_clock.replace(tzinfo=self.zone))

    def __str__(self) -> str:
        return f"{self.cron} {self.zone}" if self.every_ms is None else f"every {self.every_ms / 1000:.10g} s"
