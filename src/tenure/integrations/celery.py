"""Celery beat on several machines, of which one sends the tasks: ``celery -A app beat -S tenure.integrations.celery:Scheduler``."""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timezone
from functools import partial
from hashlib import sha256
from typing import Any, Final

from tenure.core.coordinator import Coordinator
from tenure.core.errors import CoordinationError, LeaseLostError
from tenure.core.lease import Lease
from tenure.core.limits import RENEWED_LEASE_S
from tenure.core.records import Records
from tenure.core.runtime.extras import extra
from tenure.electors.latch import LeaderLatch
from tenure.electors.options import ElectionOptions
from tenure.integrations._environment import checked, connect_as_configured
from tenure.integrations._inside_django import django_settings
from tenure.integrations._listing import SchedulerEntry, SchedulerListing

with extra("celery"):
    from celery import beat

__all__ = ["Scheduler"]

log = logging.getLogger(__name__)

# How long beat waits before it checks again whether it should stop, or whether the backend and the broker respond.
LOOK_S: Final = 1.0
# A leader that waits this long for the broker steps down.
STUCK_S: Final = 5.0
NAME: Final = "celery-beat"


class _NoBroker(Exception):
    """The broker cannot be reached. Nothing was sent."""


class Scheduler(beat.Scheduler):
    """Beat's scheduler, except that only the machine that leads sends tasks, and the others know what it has sent.

    Records in the backend take the place of beat's schedule file. Each is written under the lease's token before its task is sent. So
    each task is sent once for each scheduled time, also when the leading machine dies. If it dies right between the two, that task is not
    sent. A beat that cannot reach the broker does not lead.

    It connects as Django's ``TENURE`` says, if there is one, else as ``TENURE_CONNECT`` says. Settings of the Celery application:

    - ``tenure_connect``, ``tenure_secret_file``: these count before both.
    - ``tenure_beat_name``: the name that is led, ``celery-beat`` by default.
    - ``tenure_beat_lease_time``: seconds after which another machine takes over from one that died, 10 by default.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._coordinator: Coordinator | None = None
        self._latch: LeaderLatch | None = None
        self._listing: SchedulerListing | None = None
        # Whether the entry that was reserved last is paused.
        self._left_out = False
        # The token under which the schedule was read.
        self._token = 0
        # By name: each entry's last run and count, as this beat began with them.
        self._initial: dict[str, tuple[datetime, int]] = {}
        # By record: the token of a write that got no reply, and the value before it. If it was applied, nobody has sent that task.
        self._unsure: dict[str, tuple[int, bytes]] = {}
        self._ticking = False
        # Whether the last tick sent a task, so that the broker is known to work.
        self._just_sent = False
        self._watchdog: threading.Timer | None = None
        super().__init__(*args, **kwargs)

    @property
    def _name(self) -> str:
        return str(self.app.conf.get("tenure_beat_name", NAME))

    def setup_schedule(self) -> None:
        # In the order of beat's default scheduler. That of the base class drops the built-in entries again.
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send the next task that is due, if this machine leads. Returns the seconds until the next poll."""
        self._ticking = True
        try:
            # Settings that are missing or bad end beat: they do not mend themselves.
            return self._tick(self._latch or self._stand(), args, kwargs)
        except _NoBroker as error:
            self._step_down(error.__cause__)
            return LOOK_S
        finally:
            self._ticking = False
            if self._watchdog is not None:
                self._watchdog.cancel()

    def _tick(self, latch: LeaderLatch, args: tuple[Any, ...], kwargs: dict[str, Any]) -> float:
        try:
            lease = latch.lease if latch.wait(LOOK_S) else None
            if lease is None:
                return 0.0
            if lease.token != self._token:
                self._load(lease)
            wait: float = super().tick(*args, **kwargs)
        except CoordinationError as error:
            # Nothing was sent. What is due stays due, here or on the next machine that leads.
            log.warning("celery.postponed name=%s reason=%s", self._name, error)
            self._token, wait = 0, LOOK_S
        self._just_sent = self._just_sent and not wait
        return wait

    def _stand(self) -> LeaderLatch:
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
                self._coordinator, "celery", self._name, self._entries, usual=self._name == NAME
            )
        latch = LeaderLatch(
            self._coordinator, ElectionOptions(lease_time=conf.get("tenure_beat_lease_time", RENEWED_LEASE_S))
        )
        self._reach_broker()
        # Celery makes these at the first task, after its record is written. A beat that died meanwhile would lose that task.
        _ = self.app.backend, self.app.amqp.router, self.app.amqp.send_task_message
        log.info("celery.candidate name=%s hint=this beat sends nothing until it leads", self._name)
        latch.start(self._name)
        self._latch = latch
        return latch

    def _step_down(self, reason: object) -> None:
        """Leave the name to the next beat. The next tick takes part again, if it reaches the broker."""
        log.warning("celery.steps_down name=%s reason=%s", self._name, reason)
        latch, self._latch, self._just_sent = self._latch, None, False
        if latch is not None:
            latch.close()

    def _reach_broker(self) -> None:
        """Try each address of the broker once. Only a new connection shows, before a task is sent, that the broker is gone."""
        try:
            with self.app.connection_for_write() as connection:
                connection.ensure_connection(
                    max_retries=len(connection.alt), interval_start=0, interval_step=0, interval_max=0
                )
        except Exception as error:
            raise _NoBroker from error

    def _load(self, lease: Lease) -> None:
        """Resume where the last leader stopped, as beat does with its schedule file."""
        prefix = f"{self._name}/"
        stored = {}
        for key, record in self._records.list(prefix):
            if re.fullmatch("[0-9a-f]{32}", key.removeprefix(prefix)):
                token, before = self._unsure.get(key, (0, b""))
                stored[key] = before if record.token == token else record.value
        for entry in self.schedule.values():
            value = stored.pop(self._key(entry), None)
            self._restore(entry, value)
            # From now on a new entry's first interval runs, whoever leads meanwhile.
            if self._encode(entry) != value:
                self._records.put(self._key(entry), self._encode(entry), lease=lease)
        for key, value in stored.items():
            # The entry was taken out. Its time stays, for a waiting beat of a release that still has it.
            if b" " in value:
                self._records.put(key, value.split()[0], lease=lease)
        self._heap = None
        self._token = lease.token
        assert self._listing is not None
        self._listing.lead(lease)
        log.info("celery.leads name=%s token=%d", self._name, lease.token)

    def _restore(self, entry: Any, value: bytes | None) -> None:
        began, count = self._initial.setdefault(entry.name, (entry.last_run_at, entry.total_run_count))
        entry.last_run_at, entry.total_run_count = began, count
        if value is None:
            return
        text, _, rest = value.decode().partition(" ")
        runs, _, clock = rest.partition(" ")
        last = datetime.fromisoformat(text)
        # The text has only an offset. Celery needs the zone, to get over a change of the clocks.
        last = last if last.tzinfo is None else last.astimezone(entry.default_now().tzinfo)
        # At startup, beat discards the other entries, and all of them if the time zone has changed. It never discards a later run.
        kept = clock == self._clock and entry.name in self.app.conf.beat_schedule
        if kept or last.timestamp() > began.timestamp():
            entry.last_run_at, entry.total_run_count = last, int(runs or count)

    @property
    def _clock(self) -> str:
        return f"{self.app.conf.timezone} {self.app.conf.enable_utc}"

    def _encode(self, entry: Any) -> bytes:
        return f"{entry.last_run_at.isoformat()} {entry.total_run_count} {self._clock}".encode()

    def reserve(self, entry: Any) -> Any:
        """Write down that the task is sent now: beat sends it next."""
        lease = None if self._latch is None else self._latch.lease
        if lease is None:
            raise LeaseLostError(f"this machine does not lead {self._name!r} any more")
        if self._ticking:
            self._watchdog = threading.Timer(STUCK_S, self._step_down, [f"no task was sent within {STUCK_S:g} s"])
            self._watchdog.daemon = True
            self._watchdog.start()
        if not self._just_sent:
            self._reach_broker()
            _ = self.producer
        self._left_out = self._listing is not None and self._listing.paused(entry.name)
        following = super().reserve(entry)
        key = self._key(entry)
        self._unsure[key] = lease.token, self._encode(entry)
        self._records.put(key, self._encode(following), lease=lease)
        del self._unsure[key]
        return following

    def apply_entry(self, *args: Any, **kwargs: Any) -> None:
        left_out, self._left_out = self._left_out, False
        if not left_out:
            super().apply_entry(*args, **kwargs)

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        try:
            result = self._send(*args, **kwargs)
        except beat.SchedulingError as error:
            # The task may have reached the broker, so nobody sends it again. Another machine may do better with the next one.
            self._step_down(error)
            raise
        self._just_sent = True
        return result

    def _send(self, entry: Any, *args: Any, **kwargs: Any) -> Any:
        began, failure = datetime.now(timezone.utc), None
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
            # A schedule of the user's need not have an estimate.
            with suppress(Exception):
                next_run = datetime.now(timezone.utc) + entry.schedule.remaining_estimate(entry.last_run_at)
            yield SchedulerEntry(
                entry.name, repr(entry.schedule).strip("<>"), next_run, partial(self._send, entry, advance=False)
            )

    @property
    def _records(self) -> Records:
        assert self._coordinator is not None
        return self._coordinator.records

    def _key(self, entry: Any) -> str:
        return f"{self._name}/{sha256(entry.name.encode()).hexdigest()[:32]}"

    def close(self) -> None:
        if self._ticking:
            # Beat's handler of TERM has interrupted a tick. Beat calls this again when the tick has ended.
            return
        if self._listing is not None:
            self._listing.finish()
        latch, self._latch = self._latch, None
        if latch is not None:
            latch.close()
        if self._coordinator is not None:
            self._coordinator.close()
        super().close()
