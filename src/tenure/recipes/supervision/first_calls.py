"""Decides when one process writes and deletes the records of ``reports/unfinished_keys.py``.

A key's *first call* is the first one after this process has acquired the key's lease. If that call kills the process,
only a record that was written earlier can tell the health check which key was running.

Most first calls end within moments, and are never recorded, so they cost no request. A first call that lasts ``SLOW_S``
is recorded while it runs. That is too late for a call that kills its process at once. So a call is recorded before it
begins if the supervisor's processes have crashed repeatedly, or if its key already has a record.

A key that keeps failing is recorded too. Otherwise, the health check would pass after each restart of the process until
the key had failed again, and frequent restarts would keep the alert from firing. The same goes for a key that asks to
wait. Each new holder would otherwise take its wait for the first one. A slow error is added to an existing
record, so that the key moves to another replica next.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Set
from typing import Final, NamedTuple

from tenure.core.backend import Write
from tenure.core.requests import Requests
from tenure.electors.reports.mishaps import log_not_published
from tenure.electors.reports.progress import EXCUSED_CALLS
from tenure.electors.reports.records import backend_time
from tenure.electors.reports.unfinished_keys import (
    UnfinishedKey,
    list_unfinished_keys,
    record_key,
    record_prefix,
    unfinished_key_in,
)
from tenure.recipes.supervision.failures import is_crash_loop
from tenure.recipes.supervision.settings import SupervisorSettings
from tenure.runtime.errors import CoordinationError

# A first call is recorded once it has run for this long.
SLOW_S: Final = 3.0
# A process records at most this many slow calls at a time, because each record costs requests. Any other slow call is
# recorded when one of those has ended. The key that kills the process may be left out, but only at first: this limit
# does not apply to a process that starts after repeated crashes, which records every first call before it begins.
SLOW_CALLS_MAX: Final = 16
# Further slow calls are not recorded while the supervisor has this many records, which stay while their keys fail.
RECORDS_MAX: Final = 256
# One record of a failing key is enough for the health check. There are more in case that key recovers first.
FAILED_KEYS_MAX: Final = 16
# A waiting key that finds this many others recorded tries again at its next wait. Each of those others either succeeds,
# which makes room, or is reported.
WAITING_KEYS_MAX: Final = 64
DELETIONS_PER_STEP: Final = 100
# The record of a removed key is deleted. A key counts as removed if this process does not list it, and nobody has held
# its lease for this long. The first condition is not enough, because during a rollout other processes may list it.
REMOVED_S: Final = 45.0
# No call and no refresh waits longer than this for one of these requests.
TIMEOUT_S: Final = 2.0


class _FirstCall(NamedTuple):
    token: int
    began: float


class FirstCalls:
    """The first call of each term in one process. The work goes on if the backend refuses a record.

    Attributes:
        own_crashes, all_crashes: when processes had crashed before this one started, in its replica and in any.
        unsuccessful: the keys whose records show a lasting failure, or several earlier calls without a success.
        slow_errors_here: the keys whose last slow error was on this replica, and that have not succeeded since.
    """

    def __init__(self, settings: SupervisorSettings, replica: str) -> None:
        self.own_crashes: list[float] = []
        self.all_crashes: list[float] = []
        self.unsuccessful: Set[str] = frozenset()
        self.slow_errors_here: set[str] = set()
        self._settings = settings
        self._replica = replica
        self._started_at = settings.now()
        self._unrecorded: dict[str, _FirstCall] = {}
        # The keys that are known to have a record, and when each was last known to be held.
        self._stored: dict[str, float] = {}
        # Those of them that were recorded because their call here is slow.
        self._slow: set[str] = set()
        # Those whose records say that they have failed, and the keys that have failed since the last review.
        self._failed: set[str] = set()
        self._newly_failed: dict[str, _FirstCall] = {}
        # Those whose records say that they wait.
        self._waiting: set[str] = set()

    async def begin(self, key: str, token: int) -> None:
        call = _FirstCall(token, self._settings.now())
        if key in self._stored or is_crash_loop(self.all_crashes, call.began):
            await self._record(key, call)
        else:
            self._unrecorded[key] = call

    def end(self, key: str) -> None:
        """Note that the call has an outcome, or has been interrupted. Idempotent."""
        self._unrecorded.pop(key, None)
        self._slow.discard(key)

    def note_failure(self, key: str, token: int, began: float) -> None:
        """Note that a call has timed out, or that the key has kept raising."""
        self._newly_failed[key] = _FirstCall(token, began)

    async def record_slow_error(self, key: str) -> None:
        """Name this replica in the key's record. A key without one has succeeded in this term, and gets none."""
        if key in self._stored:
            with _going_on():
                requests = self._requests()
                if earlier := unfinished_key_in(await requests.read_record(self._record_key(key))):
                    self.slow_errors_here.add(key)
                    await self._write(requests, earlier._replace(slow_error_on=self._replica))

    async def has_slow_error_here(self, key: str) -> bool:
        """Read the key's record again, because its last holder may have written it just before the handover."""
        if key in self._stored:
            with _going_on():
                found = unfinished_key_in(await self._requests().read_record(self._record_key(key)))
                if found is not None and found.slow_error_on == self._replica:
                    self.slow_errors_here.add(key)
                    return True
        return False

    async def record_wait(self, key: str, token: int, late_at: float, *, is_first: bool, has_worked: bool) -> None:
        """Store from when a waiting key is a problem, unless an earlier holder has stored that.

        Args:
            is_first: this is the first wait in the term, or since a success.
            has_worked: a call in this term has succeeded, so any other record is out of date.
        """
        is_recorded = key in self._waiting and not is_first
        has_room = key in self._stored or len(self._waiting) < WAITING_KEYS_MAX
        if is_recorded or not has_room:
            return
        self._waiting.add(key)
        settings = self._settings
        with _going_on():
            requests = self._requests()
            earlier = unfinished_key_in(await requests.read_record(self._record_key(key)))
            now = round(await backend_time(requests), 3)
            # This call has ended, so the new record counts no interrupted calls.
            waiting = UnfinishedKey(settings.name, key, settings.role.rules.late_after_s, now, token, now)
            waiting = waiting._replace(late_at=round(now + late_at - settings.now(), 3))
            if earlier is not None and not (has_worked and is_first):
                late_at = earlier.late_at or waiting.late_at
                waiting = waiting._replace(since=earlier.since, has_failed=earlier.has_failed, late_at=late_at)
            await self._write(requests, waiting)

    async def clear(self, key: str) -> None:
        """Delete the record of a key, if it has one."""
        if key in self._stored:
            with _going_on():
                await self._requests().write_record(Write(self._record_key(key), None, None, None, purge=True))
                self._stored.pop(key, None)
                self._failed.discard(key)
                self._waiting.discard(key)
                self.slow_errors_here.discard(key)

    async def read(self, held: Set[str]) -> None:
        """Learn of the records that other processes have left."""
        asked_at = self._settings.now()
        with _going_on():
            found = await list_unfinished_keys(self._requests(), record_prefix(self._settings.name))
            written_meanwhile = {key: at for key, at in self._stored.items() if at >= asked_at}
            held_at = self._stored | dict.fromkeys(held, asked_at)
            self._stored = {each.key: held_at.get(each.key, asked_at) for each in found} | written_meanwhile
            self._failed = {each.key for each in found if each.has_failed}
            self._waiting = {each.key for each in found if each.late_at}
            self.slow_errors_here = {each.key for each in found if each.slow_error_on == self._replica}
            self.unsuccessful = self._failed | {each.key for each in found if each.interrupted >= EXCUSED_CALLS}

    async def review(self, listed: Set[str], finished: Set[str]) -> None:
        """Record slow calls and failures, and delete the records of ``finished`` and removed keys."""
        now = self._settings.now()
        slow = [key for key, call in self._unrecorded.items() if now - call.began >= SLOW_S]
        if len(self._stored) >= RECORDS_MAX:
            slow = [key for key in slow if key in self._stored]
        # Keys that already have a record go first. They have been interrupted before, so they are the likeliest cause.
        slow.sort(key=lambda key: key not in self._stored)
        chosen = {key: self._unrecorded.pop(key) for key in slow[: SLOW_CALLS_MAX - len(self._slow)]}
        self._slow.update(chosen)
        removed = {key for key, held_at in self._stored.items() if key not in listed and now - held_at > REMOVED_S}
        obsolete = sorted(removed | (self._stored.keys() & finished))
        await asyncio.gather(
            *(self._record(key, call) for key, call in chosen.items()),
            *map(self.clear, obsolete[:DELETIONS_PER_STEP]),
        )
        failed, self._newly_failed = self._newly_failed, {}
        unrecorded = sorted(key for key in failed if key in listed and key not in finished and key not in self._failed)
        room = max(0, FAILED_KEYS_MAX - len(self._failed))
        await asyncio.gather(*(self._record(key, failed[key], has_failed=True) for key in unrecorded[:room]))

    async def _record(self, key: str, call: _FirstCall, *, has_failed: bool = False) -> None:
        settings = self._settings
        with _going_on():
            requests = self._requests()
            earlier = unfinished_key_in(await requests.read_record(self._record_key(key)))
            offset = await backend_time(requests) - settings.now()
            began = round(call.began + offset, 3)
            unfinished = UnfinishedKey(settings.name, key, settings.role.rules.late_after_s, began, call.token, began)
            if has_failed:
                unfinished = (earlier or unfinished)._replace(has_failed=True)
                self._failed.add(key)
            elif earlier is not None:
                is_restarted = self._started_at + offset > earlier.since
                in_crash_loop = is_restarted and is_crash_loop(self.own_crashes, call.began)
                unfinished = earlier.followed_by(unfinished._replace(in_crash_loop=in_crash_loop))
            if unfinished.slow_error_on != self._replica:
                # This replica has had its chance, and may be the broken one.
                unfinished = unfinished._replace(slow_error_on="")
            await self._write(requests, unfinished)

    async def _write(self, requests: Requests, unfinished: UnfinishedKey) -> None:
        try:
            await requests.write_record(Write(self._record_key(unfinished.key), unfinished.encoded(), None, None))
        finally:
            # A write that has timed out may still have been applied.
            self._stored[unfinished.key] = self._settings.now()

    def _record_key(self, key: str) -> bytes:
        return record_key(self._settings.name, key)

    def _requests(self) -> Requests:
        return Requests(self._settings.coordinator._backend, TIMEOUT_S, background=True)


@contextlib.contextmanager
def _going_on() -> Iterator[None]:
    try:
        yield
    except CoordinationError as error:
        log_not_published(error)
