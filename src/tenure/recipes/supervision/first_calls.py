"""Decides when one process writes and deletes the records of ``reports/unfinished_keys.py``.

A key's *first call* is the first one after this process has acquired the key's lease. If that call kills the process,
only a record that was written earlier can tell the health check which key was running.

Most first calls end within moments, and are never recorded, so they cost no request. A first call that lasts ``SLOW_S``
is recorded while it runs. That is too late for a call that kills its process at once. So a call is recorded before it
begins if the supervisor's processes have crashed repeatedly, or if its key already has a record.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Set
from typing import Final, NamedTuple

from tenure.core.backend import Write
from tenure.core.requests import Requests
from tenure.electors.reports.records import backend_time
from tenure.electors.reports.reporter import log_not_published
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
    """

    def __init__(self, settings: SupervisorSettings) -> None:
        self.own_crashes: list[float] = []
        self.all_crashes: list[float] = []
        self._settings = settings
        self._started_at = settings.now()
        self._unrecorded: dict[str, _FirstCall] = {}
        # The keys that are known to have a record, and when each was last known to be held.
        self._stored: dict[str, float] = {}
        # Those of them that were recorded because their call here is slow.
        self._slow: set[str] = set()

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

    async def clear(self, key: str) -> None:
        """Delete the record of a key, if it has one."""
        if key in self._stored:
            with _going_on():
                await self._requests().write_record(Write(self._record_key(key), None, None, None, purge=True))
                self._stored.pop(key, None)

    async def read(self, held: Set[str]) -> None:
        """Learn of the records that other processes have left."""
        asked_at = self._settings.now()
        with _going_on():
            found = await list_unfinished_keys(self._requests(), record_prefix(self._settings.name))
            written_meanwhile = {key: at for key, at in self._stored.items() if at >= asked_at}
            held_at = self._stored | dict.fromkeys(held, asked_at)
            self._stored = {each.key: held_at.get(each.key, asked_at) for each in found} | written_meanwhile

    async def review(self, listed: Set[str], finished: Set[str]) -> None:
        """Record the calls that have become slow, and delete the records of ``finished`` and removed keys."""
        now = self._settings.now()
        slow = [key for key, call in self._unrecorded.items() if now - call.began >= SLOW_S]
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

    async def _record(self, key: str, call: _FirstCall) -> None:
        settings = self._settings
        with _going_on():
            requests = self._requests()
            earlier = unfinished_key_in(await requests.read_record(self._record_key(key)))
            offset = await backend_time(requests) - settings.now()
            began = round(call.began + offset, 3)
            unfinished = UnfinishedKey(settings.name, key, settings.role.rules.late_after_s, began, call.token, began)
            if earlier is not None:
                is_restarted = self._started_at + offset > earlier.since
                in_crash_loop = is_restarted and is_crash_loop(self.own_crashes, call.began)
                unfinished = earlier.followed_by(unfinished._replace(in_crash_loop=in_crash_loop))
            try:
                await requests.write_record(Write(self._record_key(key), unfinished.encoded(), None, None))
            finally:
                # A write that has timed out may still have been applied.
                self._stored[key] = settings.now()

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
