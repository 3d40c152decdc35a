"""Notices that a scheduler stands by for the leader of another program, which would never run its entries."""

from __future__ import annotations

from typing import Final

from tenure._coordinator import Coordinator
from tenure.electors.leadership.latch import LeaderLatch
from tenure.integrations._listing import TIMEOUT_S, SchedulerListing, log_retry
from tenure.runtime import logs

logger = logs.Logger(__name__)

# A leader has this long to list its entries.
CHECK_S: Final = 15.0
_BUILT_IN: Final = frozenset({"celery.backend_cleanup"})


class StandbyCheck:
    """Compares a standby's entries with the leader's list. ``setting`` is the option that chooses ``name``."""

    def __init__(self, coordinator: Coordinator, listing: SchedulerListing, name: str, setting: str) -> None:
        self._coordinator = coordinator
        self._listing = listing
        self._name = name
        self._setting = setting
        self._next_at = coordinator.monotonic() + CHECK_S
        # The tokens of the leader at the last check, and of the last leader that had an entry in common.
        self._token = 0
        self._related_token = 0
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
                log_retry(self._name, error)
        latch._service.warn(self._message)

    def _neglected(self) -> set[str]:
        """Return this scheduler's entries if the leader lists only others. Two releases have some in common."""
        leader = self._coordinator.state(self._name, timeout=TIMEOUT_S).leader
        if leader is None or leader.token == self._related_token:
            return set()
        if leader.token != self._token:
            self._token = leader.token
            return set()
        theirs = self._listing.listed() - _BUILT_IN
        ours = self._listing.own(theirs) - _BUILT_IN
        if ours & theirs:
            self._related_token = leader.token
            return set()
        return ours if theirs else set()

    def _report(self, neglected: set[str]) -> None:
        message = ""
        if neglected:
            message = (
                f"The leader runs none of this scheduler's entries, such as {min(neglected)!r:.60}. "
                f"If it belongs to another program, give each program its own {self._setting}."
            )
        if message and not self._message:
            logger.warning("election.name_shared name=%s hint=%s", self._name, message)
        self._message = message
