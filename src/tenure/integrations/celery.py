"""Celery beat on several machines, of which one sends the tasks: ``celery -A app beat -S tenure.integrations.celery:Scheduler``."""

from __future__ import annotations

import logging
from datetime import datetime
from hashlib import sha256
from typing import Any, Final

from tenure._extras import extra
from tenure.cluster.client import Coordinator, Lease, Records
from tenure.cluster.errors import CoordinationError, LeaseLostError
from tenure.integrations._environment import connect_as_configured
from tenure.latch import LeaderLatch
from tenure.options import ElectionOptions

with extra("celery"):
    from celery import beat

__all__ = ["Scheduler"]

log = logging.getLogger(__name__)

# How long beat waits before it looks again whether it shall end, or whether the nodes answer.
LOOK_S: Final = 1.0
# Short, because a lost lease costs beat nothing: it interrupts no work, and the records say what was sent.
LEASE_S: Final = 1.5


class Scheduler(beat.Scheduler):
    """Beat's scheduler, except that only the machine that leads sends tasks, and the others know what it has sent.

    When each task was sent last stands in a record of the raft group. It is written under the lease's token before the task is sent. So
    each task is sent once for each of its times, also when the leading machine dies. If it dies right between the two, that task is not
    sent.

    Settings of the Celery application, or variables of the environment:

    - ``tenure_connect`` (``TENURE_CONNECT``): the addresses of the nodes.
    - ``tenure_secret_file`` (``TENURE_SECRET_FILE``): see the command line.
    - ``tenure_beat_name``: the name that is led, ``celery-beat`` by default.
    - ``tenure_beat_lease_time``: seconds after which another machine takes over from one that died, 1.5 by default.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._coordinator: Coordinator | None = None
        self._latch: LeaderLatch | None = None
        # The token under which the schedule was read.
        self._token = 0
        # By record: the token of a write that got no reply, and the last time before it. If it was applied, nobody has sent that task.
        self._unsure: dict[str, tuple[int, datetime]] = {}
        super().__init__(*args, **kwargs)

    @property
    def _name(self) -> str:
        return str(self.app.conf.get("tenure_beat_name", "celery-beat"))

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send the next task that is due, if this machine leads. Returns the seconds until the next look."""
        # Settings that are missing or bad end beat: they do not mend themselves.
        latch = self._latch or self._join()
        try:
            if not latch.wait(LOOK_S):
                return 0.0
            lease = latch.lease
            if lease is None:
                return 0.0
            if lease.token != self._token:
                self._load(lease)
            wait: float = super().tick(*args, **kwargs)
            return wait
        except CoordinationError as error:
            # Nothing was sent. What is due stays due, here or on the next machine that leads.
            log.warning("celery.postponed name=%s reason=%s", self._name, error)
            self._token = 0
            return LOOK_S

    def _join(self) -> LeaderLatch:
        conf = self.app.conf
        if self._coordinator is None:
            self._coordinator = connect_as_configured(
                {"TENURE_CONNECT": conf.get("tenure_connect"), "TENURE_SECRET_FILE": conf.get("tenure_secret_file")}
            )
        options = ElectionOptions(lease_time=conf.get("tenure_beat_lease_time", LEASE_S))
        latch = LeaderLatch(self._coordinator, options)
        latch.start(self._name)
        self._latch = latch
        return latch

    def _load(self, lease: Lease) -> None:
        """Go on where the last leader stopped."""
        # Celery makes these at the first task, after its record is written. A beat that died meanwhile would lose that task.
        _ = self.producer.connection.default_channel, self.app.backend, self.app.amqp.router, self.app.amqp.send_task_message
        for entry in self.schedule.values():
            record = self._records.get(self._key(entry))
            token, before = self._unsure.get(self._key(entry), (0, None))
            if record is None:
                # From now on its first interval runs, whoever leads meanwhile.
                self._write(entry, lease)
            elif record.token == token:
                entry.last_run_at = before
            else:
                entry.last_run_at = datetime.fromisoformat(record.value.decode())
        self._heap = None
        self._token = lease.token
        log.info("celery.leads name=%s token=%d", self._name, lease.token)

    def reserve(self, entry: Any) -> Any:
        """Write down that the task is sent now: beat sends it next."""
        following = super().reserve(entry)
        lease = None if self._latch is None else self._latch.lease
        if lease is None:
            raise LeaseLostError(f"this machine does not lead {self._name!r} any more")
        self._unsure[self._key(entry)] = lease.token, entry.last_run_at
        self._write(following, lease)
        del self._unsure[self._key(entry)]
        return following

    @property
    def _records(self) -> Records:
        assert self._coordinator is not None
        return self._coordinator.records

    def _key(self, entry: Any) -> str:
        return f"{self._name}/{sha256(entry.name.encode()).hexdigest()[:32]}"

    def _write(self, entry: Any, lease: Lease) -> None:
        self._records.put(self._key(entry), entry.last_run_at.isoformat().encode(), lease=lease)

    def close(self) -> None:
        super().close()
        if self._latch is not None:
            self._latch.close()
        if self._coordinator is not None:
            self._coordinator.close()
