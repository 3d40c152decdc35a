"""Celery beat integration: run beat on several machines, and only the leader sends tasks.

Start beat with ``celery -A app beat -S tenure.integrations.celery:Scheduler``.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from datetime import datetime, timezone
from functools import partial
from hashlib import sha256
from typing import Any, Final

from tenure._coordinator import Coordinator
from tenure.core.api.lease import Lease
from tenure.core.api.records import Records
from tenure.core.limits import RENEWED_LEASE_S, SCHEDULER_RECORDS
from tenure.electors.leadership.latch import LeaderLatch
from tenure.integrations._environment import checked, connect_as_configured
from tenure.integrations._inside_django import django_settings
from tenure.integrations._listing import SchedulerEntry, SchedulerListing
from tenure.integrations._standby import StandbyCheck
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, LeaseLostError
from tenure.runtime.extras import extra
from tenure.runtime.masking import describe
from tenure.runtime.threads import DaemonThread

with extra("celery"):
    from celery import beat

__all__ = ["Scheduler"]

logger = logs.Logger(__name__)

# How often a waiting beat checks whether it should stop, and retries an unavailable backend or broker.
POLL_S: Final = 1.0
# A leader steps down if sending a task takes longer than this.
STUCK_S: Final = 5.0
NAME: Final = "celery-beat"


class _NoBroker(Exception):
    """The broker is unreachable, and no task was sent."""


class Scheduler(beat.Scheduler):
    """A Celery beat scheduler that only sends tasks while it is the leader.

    Records in tenure's backend replace beat's schedule file, so a new leader knows what was already sent. Each record
    is written with the lease's fencing token before the task is sent, so only one beat sends a task for each
    scheduled time. Celery itself repeats a send that loses its connection, unless ``task_publish_retry`` is off. If the
    leader dies between writing the record and sending the task, that task is skipped. A beat that cannot reach the
    broker does not become the leader.

    The scheduler connects using Django's ``TENURE`` setting if there is one, or else ``TENURE_CONNECT``. It also reads
    these Celery settings:

    - ``tenure_connect`` and ``tenure_secret_file`` take precedence over both of those.
    - ``tenure_beat_name`` is the lease name (default: ``celery-beat``).
    - ``tenure_beat_lease_time`` is the seconds until another beat takes over from a dead one (default: 10).
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._coordinator: Coordinator | None = None
        self._latch: LeaderLatch | None = None
        self._listing: SchedulerListing | None = None
        self._standby: StandbyCheck | None = None
        # Whether the entry most recently passed to ``reserve`` is paused.
        self._entry_paused = False
        # The fencing token of the lease under which the schedule was loaded.
        self._token = 0
        # Each entry's last run time and run count when this beat started, by entry name.
        self._initial: dict[str, tuple[datetime, int]] = {}
        # Maps the key of each write that got no response to (fencing token, previous value). The task was not sent in
        # that case, so the previous value is used even if the write succeeded.
        self._unconfirmed: dict[str, tuple[int, bytes]] = {}
        self._ticking = False
        # Whether the last tick sent a task, in which case the broker check can be skipped.
        self._just_sent = False
        self._tick_ended = threading.Event()
        super().__init__(*args, **kwargs)

    @property
    def _name(self) -> str:
        return str(self.app.conf.get("tenure_beat_name", NAME))

    def setup_schedule(self) -> None:
        # Use the same order as beat's default scheduler. The base class's order would drop the built-in entries.
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send the next due task if this beat is the leader. Return the seconds until the next tick."""
        self._ticking = True
        try:
            # Errors from missing or invalid settings propagate and stop beat, because retrying would not help.
            return self._tick(self._latch or self._join_election(), args, kwargs)
        except _NoBroker as error:
            self._step_down(error.__cause__)
            return POLL_S
        finally:
            self._ticking = False
            self._tick_ended.set()

    def _step_down_if_stuck(self, tick_ended: threading.Event) -> None:
        if not tick_ended.wait(STUCK_S):
            self._step_down(f"no task was sent within {STUCK_S:g} s")

    def _tick(self, latch: LeaderLatch, args: tuple[Any, ...], kwargs: dict[str, Any]) -> float:
        try:
            lease = latch.lease if latch.wait(POLL_S) else None
            assert self._standby is not None
            self._standby.poll(latch)
            if lease is None:
                return 0.0
            if lease.token != self._token:
                self._load(lease)
            wait: float = super().tick(*args, **kwargs)
        except CoordinationError as error:
            # No task was sent, so due entries stay due, either for this beat or for the next leader.
            logger.warning("celery.postponed name=%s reason=%s", self._name, error)
            self._token = 0
            wait = POLL_S
        self._just_sent = self._just_sent and not wait
        return wait

    def _join_election(self) -> LeaderLatch:
        conf = self.app.conf
        if self._coordinator is None:
            self._coordinator = connect_as_configured(
                {
                    **django_settings(),
                    **checked({"CONNECT": conf.get("tenure_connect"), "SECRET_FILE": conf.get("tenure_secret_file")}),
                }
            )
        if self._listing is None:
            self._listing = SchedulerListing(
                self._coordinator, "celery", self._name, self._entries, default_name=self._name == NAME
            )
            self._standby = StandbyCheck(self._coordinator, self._listing, self._name, "tenure_beat_name")
        latch = LeaderLatch(
            self._coordinator, self._name, lease_time=conf.get("tenure_beat_lease_time", RENEWED_LEASE_S)
        )
        self._reach_broker()
        # Initialize these lazy attributes now. Otherwise Celery does it between writing the first record and sending
        # its task, which widens the window in which a crash loses that task.
        _ = self.app.backend, self.app.amqp.router, self.app.amqp.send_task_message
        logger.info("celery.candidate name=%s hint=this beat sends no tasks until it is elected leader", self._name)
        latch.start()
        self._latch = latch
        return latch

    def _step_down(self, reason: object) -> None:
        """Release the lease so that another beat can lead. The next tick rejoins if the broker is reachable."""
        logger.warning("celery.stepped_down name=%s reason=%s", self._name, reason)
        latch, self._latch, self._just_sent = self._latch, None, False
        if latch is not None:
            latch.close()

    def _reach_broker(self) -> None:
        """Try each broker URL once. Opening a new connection is the only way to detect an outage before sending."""
        try:
            with self.app.connection_for_write() as connection:
                connection.ensure_connection(
                    max_retries=len(connection.alt), interval_start=0, interval_step=0, interval_max=0
                )
        except Exception as error:
            raise _NoBroker from error

    def _load(self, lease: Lease) -> None:
        """Load the schedule's state from the records, to resume where the previous leader stopped."""
        prefix = f"{SCHEDULER_RECORDS}{self._name}/"
        stored = {}
        for key, record in self._records.list(prefix):
            if re.fullmatch("[0-9a-f]{32}", key.removeprefix(prefix)):
                token, before = self._unconfirmed.get(key, (0, b""))
                stored[key] = before if record.token == token else record.value
        for entry in self.schedule.values():
            value = stored.pop(self._key(entry), None)
            self._restore(entry, value)
            # Store new entries immediately, so that a change of leader does not restart their first interval.
            if self._encode(entry) != value:
                self._records.put(self._key(entry), self._encode(entry), lease=lease)
        for key, value in stored.items():
            # This entry was removed from the schedule. Keep only its last run time, in case a standby beat still runs
            # an older deployment that has the entry.
            if b" " in value:
                self._records.put(key, value.split()[0], lease=lease)
        self._heap = None
        self._token = lease.token
        assert self._listing is not None
        self._listing.lead(lease)
        logger.info("celery.elected name=%s token=%d", self._name, lease.token)

    def _restore(self, entry: Any, value: bytes | None) -> None:
        began, count = self._initial.setdefault(entry.name, (entry.last_run_at, entry.total_run_count))
        entry.last_run_at = began
        entry.total_run_count = count
        if value is None:
            return
        text, _, rest = value.decode().partition(" ")
        runs, _, clock = rest.partition(" ")
        last = datetime.fromisoformat(text)
        # The stored time only has a UTC offset, but Celery needs the time zone to handle daylight saving time.
        last = last if last.tzinfo is None else last.astimezone(entry.default_now().tzinfo)
        # At startup, beat resets entries that are not in beat_schedule, and all entries if the time zone has changed.
        # Do the same, but never discard a run that happened after this beat started.
        kept = clock == self._clock and entry.name in self.app.conf.beat_schedule
        if kept or last.timestamp() > began.timestamp():
            entry.last_run_at = last
            entry.total_run_count = int(runs or count)

    @property
    def _clock(self) -> str:
        return f"{self.app.conf.timezone} {self.app.conf.enable_utc}"

    def _encode(self, entry: Any) -> bytes:
        return f"{entry.last_run_at.isoformat()} {entry.total_run_count} {self._clock}".encode()

    def reserve(self, entry: Any) -> Any:
        """Record the entry's run in the backend. Beat calls this just before it sends the task."""
        lease = None if self._latch is None else self._latch.lease
        if lease is None:
            raise LeaseLostError(f"this beat is no longer the leader for {self._name!r}")
        if self._ticking:
            self._tick_ended = threading.Event()
            DaemonThread("tenure-watchdog", self._step_down_if_stuck, self._tick_ended).start()
        if not self._just_sent:
            self._reach_broker()
            _ = self.producer
        self._entry_paused = self._listing is not None and self._listing.paused(entry.name)
        following = super().reserve(entry)
        key = self._key(entry)
        self._unconfirmed[key] = lease.token, self._encode(entry)
        self._records.put(key, self._encode(following), lease=lease)
        del self._unconfirmed[key]
        return following

    def apply_entry(self, *args: Any, **kwargs: Any) -> None:
        paused, self._entry_paused = self._entry_paused, False
        if not paused:
            super().apply_entry(*args, **kwargs)

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        try:
            result = self._send(*args, **kwargs)
        except beat.SchedulingError as error:
            # Celery has given up, and the task may have reached the broker. Step down, so that a beat with a working
            # connection can send the next one.
            self._step_down(error)
            raise
        self._just_sent = True
        return result

    def _send(self, entry: Any, *args: Any, **kwargs: Any) -> Any:
        began = datetime.now(timezone.utc)
        failure = None
        try:
            return super().apply_async(entry, *args, **kwargs)
        except beat.SchedulingError as error:
            failure = error
            raise
        finally:
            if self._listing is not None:
                self._listing.note(entry.name, began, datetime.now(timezone.utc), failure, "sent")

    def _entries(self, listed: list[str]) -> Iterator[SchedulerEntry]:
        for entry in list(self.schedule.values()):
            next_run = None
            try:
                next_run = datetime.now(timezone.utc) + entry.schedule.remaining_estimate(entry.last_run_at)
            except Exception as error:
                # Custom schedule classes may not implement ``remaining_estimate``.
                logger.warning_once(
                    "job.next_run_unknown name=%s error=%s hint=the health check cannot tell when it is overdue",
                    entry.name,
                    describe(error),
                )
            yield SchedulerEntry(
                entry.name, repr(entry.schedule).strip("<>"), next_run, partial(self._send, entry, advance=False)
            )

    @property
    def _records(self) -> Records:
        assert self._coordinator is not None
        return self._coordinator.records

    def _key(self, entry: Any) -> str:
        return f"{SCHEDULER_RECORDS}{self._name}/{sha256(entry.name.encode()).hexdigest()[:32]}"

    def close(self) -> None:
        if self._ticking:
            # Beat's SIGTERM handler interrupted a tick. Beat calls ``close`` again after the tick has finished.
            return
        if self._listing is not None:
            self._listing.finish()
        latch, self._latch = self._latch, None
        if latch is not None:
            latch.close()
        if self._coordinator is not None:
            self._coordinator.close()
        super().close()
