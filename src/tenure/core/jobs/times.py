"""The times of a schedule, and which of them is due. Times are integer milliseconds since 1970, UTC."""

from __future__ import annotations

from datetime import datetime, timezone, tzinfo
from typing import Final, Literal, get_args
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import cronsim

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.core.limits import SCHEDULE_EVERY_MAX_MS, SCHEDULE_EVERY_MIN_MS, SCHEDULE_JITTER_MAX_MS

CatchUp = Literal["latest", "none", "all"]
# The pause after an outage.
RETRY_MS: Final = 5_000
# If two clocks differ by more than this, one of them is wrong.
AHEAD_MS: Final = 60_000
# The shortest pause while it is another candidate's turn.
AGAIN_MIN_MS: Final = 100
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
            raise UsageError(f"cron is {type(expression).__name__}", 'give a text such as "30 4 * * *"')
        self._expression = _NICKNAMES.get(expression.strip().lower(), expression)
        if len(self._expression.split()) != 5:
            # Some programs read a sixth field as the seconds, first or last, and others as the year.
            hint = f'write "minute hour day month weekday", or one of {", ".join(_NICKNAMES)}; for seconds, give every='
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
            f"timezone={value} is only today's offset of the local time zone", 'give its name, such as "Europe/Berlin"'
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
        hint = 'give a name such as "Europe/Berlin"; the package tzdata has them all'
        raise UsageError(f"timezone={value!r} is not known", hint) from None


class Plan:
    """What one schedule does next. Only one thread or task may use it.

    Args:
        every, cron: give one of them, as for ``tenure.jobs.schedule.leader_scheduled``.
        zone: the time zone of ``cron``.

    Raises:
        UsageError: a bad argument. The message names the field, the value and the unit.
    """

    def __init__(
        self, every: object, cron: object, jitter: object, catch_up: object, zone: tzinfo = timezone.utc
    ) -> None:
        if (every is None) == (cron is None):
            raise UsageError("a schedule needs either every= or cron=", "give one of them")
        if catch_up not in get_args(CatchUp):
            raise UsageError(f"catch_up={catch_up!r} is not known", 'give "latest", "none" or "all"')
        self.every_ms = (
            None
            if every is None
            else arguments.duration_ms(every, "every", SCHEDULE_EVERY_MIN_MS, SCHEDULE_EVERY_MAX_MS)
        )
        self._ticks: Every | Cron = Cron(cron, zone) if self.every_ms is None else Every(self.every_ms)
        self.cron = None if cron is None else str(cron)
        self.jitter_ms = arguments.duration_ms(jitter, "jitter", 0, SCHEDULE_JITTER_MAX_MS)
        self._catch_up = catch_up
        self.zone = zone
        self._since = 0
        # When it last went to sleep or ended a run, and until when it sleeps.
        self._asleep = 0
        self._until = 0

    def begin(self, now_ms: int) -> None:
        """Start now. Earlier times were missed only if a record says that other processes were at work then."""
        self._since = self._asleep = self._until = now_ms

    def after(self, at_ms: int) -> int:
        """Return the first time after ``at_ms``."""
        return self._ticks.after(at_ms)

    def due(self, last_ms: int | None, now_ms: int, *since_ms: int) -> int | None:
        """Return the time to run for, or None.

        Args:
            last_ms: the last time that anyone is known to have run for.
            since_ms: earlier times are left out. These come from other clocks. Values far ahead of this clock are ignored.
        """
        after_ms = self._since if last_ms is None else last_ms
        after_ms = max([after_ms, *(at_ms for at_ms in since_ms if at_ms - now_ms <= AHEAD_MS)])
        if self._catch_up == "all":
            oldest = self._ticks.after(after_ms)
            return oldest if oldest <= now_ms else None
        if self._catch_up == "none":
            after_ms = max(after_ms, self._asleep)
        newest = self._ticks.newest(now_ms)
        return newest if newest > after_ms else None

    def between(self, last_ms: int | None, until_ms: int) -> tuple[int, int] | None:
        """Return the first and the last time after ``last_ms`` and up to ``until_ms``; None if there is none."""
        first = self._ticks.after(self._since if last_ms is None else last_ms)
        return (first, self._ticks.newest(until_ms)) if first <= until_ms else None

    def sleep(self, now_ms: int, share: float, *, failed: bool) -> None:
        """Sleep until the next time plus a ``share`` of the jitter, or for a shorter time after a failure that can be caught up."""
        self._asleep = now_ms
        self._until = self._ticks.after(now_ms) + round(self.jitter_ms * share)
        if failed and self._catch_up != "none":
            self._until = min(self._until, now_ms + RETRY_MS)

    def again(self, now_ms: int, in_ms: int) -> None:
        """Ask for the same time again soon."""
        self._until = min(self._ticks.after(now_ms), now_ms + min(max(in_ms, AGAIN_MIN_MS), RETRY_MS))

    def ran(self, now_ms: int) -> None:
        """A run has ended. Times that passed meanwhile were missed."""
        self._asleep = now_ms

    def wake(self, now_ms: int) -> None:
        """Sleep no longer."""
        self._until = now_ms

    def left_ms(self, now_ms: int) -> int:
        """Return how long to sleep on. After the clock was set back this is 0, since times may come again."""
        if now_ms < self._asleep:
            self._since = min(self._since, now_ms)
            self._asleep = self._until = now_ms
        return max(0, self._until - now_ms)
