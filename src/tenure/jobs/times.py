"""The times of a schedule. Times are integer milliseconds since 1970, UTC."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone, tzinfo
from typing import Final, Literal, get_args
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import cronsim

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.core.limits import SCHEDULE_EVERY_MAX_MS, SCHEDULE_EVERY_MIN_MS, SCHEDULE_JITTER_MAX_MS

CatchUp = Literal["latest", "none", "all"]
EPOCH: Final = datetime(1970, 1, 1, tzinfo=timezone.utc)
_LATEST_MS: Final = 250_000_000_000_000
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class Every:
    """The multiples of an interval since 1970. They are the same for all processes, whenever each of them started."""

    def __init__(self, interval_ms: int) -> None:
        self._interval_ms = interval_ms

    def after(self, at_ms: int) -> int:
        """Return the first time after ``at_ms``."""
        return self.newest(at_ms) + self._interval_ms

    def newest(self, at_ms: int) -> int:
        """Return the last time at or before ``at_ms``."""
        return at_ms // self._interval_ms * self._interval_ms


class Cron:
    """The times of a cron expression, in one time zone. cronsim decides what happens when its clocks change."""

    def __init__(self, expression: object, zone: tzinfo) -> None:
        if not isinstance(expression, str):
            raise UsageError(f"cron must be a string, got {type(expression).__name__}", 'for example, "30 4 * * *"')
        self._expression = _NICKNAMES.get(expression.strip().lower(), expression)
        if len(self._expression.split()) != 5:
            # Some programs read a sixth field as the seconds, first or last, and others as the year.
            hint = f'write "minute hour day month weekday", or one of {", ".join(_NICKNAMES)}; for seconds, use every='
            raise UsageError(f"cron={expression!r} is not a cron expression with five fields", hint)
        self._zone = zone
        try:
            self.after(0)
        except (cronsim.CronSimError, StopIteration) as error:
            raise UsageError(
                f"cron={expression!r} is not a cron expression with a next time: {error}",
                'write "minute hour day month weekday"',
            ) from None

    def after(self, at_ms: int) -> int:
        # In the hour that comes twice, cronsim may begin with a time of its first pass, which is over.
        times = map(_ms, cronsim.CronSim(self._expression, moment(at_ms, self._zone)))
        return next(time_ms for time_ms in times if time_ms > at_ms)

    def newest(self, at_ms: int) -> int:
        found = _ms(next(cronsim.CronSim(self._expression, moment(at_ms + 1000, self._zone), reverse=True)))
        # Backwards it overlooks those times.
        while (later := self.after(found)) <= at_ms:
            found = later
        return found

    def words(self) -> str:
        """Such as "At 02:00 every day"."""
        return str(cronsim.CronSim(self._expression, moment(0, self._zone)).explain())


def _ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)


def moment(at_ms: int, zone: tzinfo) -> datetime:
    return datetime.fromtimestamp(at_ms // 1000, zone)


def _is_local_season(offset: timezone) -> bool:
    """Whether this is the summer time or the winter time of a local zone that has both."""
    year = datetime.now(timezone.utc).year
    names = {datetime(year, month, 1, tzinfo=timezone.utc).astimezone().tzname() for month in (1, 7)}
    return len(names) == 2 and offset.tzname(None) in names


def zone_of(value: object) -> tzinfo:
    """Return a time zone by its name, or the one that was given. Raises UsageError for anything else."""
    if isinstance(value, timezone) and _is_local_season(value):
        # From ``datetime.now().astimezone()``. Processes that started in summer and in winter would both run a daily job.
        raise UsageError(
            f"timezone={value} is only today's offset of the local time zone", 'pass its name, such as "Europe/Berlin"'
        )
    if isinstance(value, tzinfo):
        # A zone of pytz keeps its offset across a change of the clocks. Its name gives the right one.
        name = getattr(value, "zone", None)
        if name is None:
            return value
        value = name
    try:
        return ZoneInfo(str(value))
    except (ZoneInfoNotFoundError, ValueError, OSError):
        hint = 'pass a name such as "Europe/Berlin"; the package tzdata has them all'
        raise UsageError(f"timezone={value!r} is not known", hint) from None


def at(ms: int) -> datetime:
    """A time in milliseconds since 1970, in UTC. One that a broken clock has written is clamped."""
    return EPOCH + timedelta(milliseconds=min(max(ms, 0), _LATEST_MS))


def ms_of(seconds: float) -> int:
    return round(seconds * 1000)


def run_id(due_ms: int) -> str:
    """The id of the run for a scheduled time."""
    return at(due_ms).isoformat(timespec="milliseconds" if due_ms % 1000 else "seconds").replace("+00:00", "Z")


class Plan:
    """When a job runs. The arguments are those of ``tenure.scheduled``. Raises UsageError for a bad one."""

    def __init__(
        self, every: object, cron: object, jitter: object, catch_up: object, zone: tzinfo = timezone.utc
    ) -> None:
        if (every is None) == (cron is None):
            raise UsageError("a schedule needs either every= or cron=", "pass exactly one of them")
        if catch_up not in get_args(CatchUp):
            raise UsageError(f'catch_up must be "latest", "none" or "all", got {catch_up!r}', "pass one of these")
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
        """Return the first time after ``at_ms``."""
        return self._ticks.after(at_ms)

    def newest(self, at_ms: int) -> int:
        """Return the last time at or before ``at_ms``."""
        return self._ticks.newest(at_ms)

    def __str__(self) -> str:
        return f"{self.cron} {self.zone}" if self.every_ms is None else f"every {self.every_ms / 1000:.10g} s"
