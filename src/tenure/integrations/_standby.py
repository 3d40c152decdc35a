"""Notices that a scheduler stands by for the leader of another program, which would never run its entries."""

from __future__ import annotations

from typing import Final

from tenure._coordinator import Coordinator
from tenure.electors.leadership.latch import LeaderLatch
from tenure.integrations._listing import TIMEOUT_S, SchedulerListing
from tenure.runtime import logs

log = logs.Logger(__name__)

# A leader has this long to list an entry that is due.
CHECK_S: Final = 15.0


class StandbyCheck:
    """Compares a standby's due entries with the leader's list. ``setting`` is the option that chooses ``name``."""

    def __init__(self, coordinator: Coordinator, listing: SchedulerListing, name: str, setting: str) -> None:
        self._coordinator = coordinator
        self._listing = listing
        self._name = name
        self._setting = setting
        self._next_at = coordinator.monotonic() + CHECK_S
        # The leader's token and the due entries at the last check.
        self._token = 0
        self._due: set[str] = set()
        # A leader stops listing an entry that has ended, although a standby still has it.
        self._ever_listed: set[str] = set()
        self._message = ""

    def poll(self, latch: LeaderLatch | None) -> None:
        """Call this in each round of the scheduler. It may block, and never raises."""
        if latch is None or latch._service is None:
            return
        if latch.is_leader:
            self._message = ""
        elif self._coordinator.monotonic() >= self._next_at:
            self._next_at = self._coordinator.monotonic() + CHECK_S
            try:
                self._report(self._neglected())
            except Exception as error:
                log.info("job.retry name=%s error=%s", self._name, error)
        latch._service.warn(self._message)

    def _neglected(self) -> set[str]:
        """Return the entries that were already due at the last check, and that the same leader still does not list."""
        due = self._listing.due() - self._ever_listed
        leader = self._coordinator.state(self._name, timeout=TIMEOUT_S).leader if due else None
        token = 0 if leader is None else leader.token
        waiting = due & self._due if token and token == self._token else set()
        self._token = token
        self._due = due
        if waiting:
            self._ever_listed |= waiting & self._listing.listed()
        return waiting - self._ever_listed

    def _report(self, neglected: set[str]) -> None:
        message = ""
        if neglected:
            message = (
                f"The leader does not run {min(neglected)!r:.60}. "
                f"If it belongs to another program, give each program its own {self._setting}."
            )
        if message and not self._message:
            log.warning("election.name_shared name=%s hint=%s", self._name, message)
        self._message = message
