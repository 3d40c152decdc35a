"""Records a store's crashes and failovers as soon as they are detected, and refreshes its reported guarantees."""

from __future__ import annotations

from typing import Any, Final

from tenure.runtime import logs
from tenure.stores.holding import Holding
from tenure.stores.rules.requests import Refresh, Rule
from tenure.stores.tasks import Task

logger = logs.Logger(__name__)

REFRESH_S: Final = 5.0


class Monitor:
    """Tracks the store's crashes, failovers and settings. It sends no requests while the store is not in use."""

    def __init__(self, holding: Holding) -> None:
        self._holding = holding
        self._loop = holding.loop
        self._recording = False
        self._recorded = ""
        self._refresh_at = self._loop.clock() + REFRESH_S
        holding.rules.documents.on_epoch = self._epoch_changed
        self._loop.active = self.refresh_if_stale

    def refresh_if_stale(self) -> None:
        """Refresh the store's guarantees in the background if they are out of date. This method is thread-safe."""
        loop = self._loop
        if loop.clock() >= self._refresh_at and not loop.closing and not loop.forked:
            self._refresh_at = loop.clock() + REFRESH_S
            loop.post(self._spawn_refresh)

    def _spawn_refresh(self) -> None:
        self._holding.spawn("refresh the promises", lambda _: self._refresh_in_background()).background = True

    def _refresh_in_background(self) -> Rule[None]:
        yield from self.refresh()
        if self._refresh_at != float("inf"):
            yield from self._holding.rules.grace.scan_for_records()

    def refresh(self) -> Rule[None]:
        if (promises := (yield Refresh())) is None:
            self._refresh_at = float("inf")
        else:
            self._loop.update_promises(promises)
            yield from self._holding.rules.grace.record_durability()

    def _epoch_changed(self) -> None:
        def ended(error: BaseException | None) -> None:
            self._recording = False

        if self._holding.rules.documents.epoch and not self._recording and not self._loop.closing:
            self._recording = True
            task = self._holding.spawn("record the epoch", self._record_epoch, float("inf"))
            task.background = True
            task.ended = ended

    def _record_epoch(self, task: Task[Any]) -> Rule[None]:
        """Record a new epoch, which follows a crash or failover, in the root document.

        This is done immediately so that the grace period starts before any process needs a lease. It also gives the
        event a timestamp on stores that cannot report when it happened.
        """
        grace = self._holding.rules.grace
        yield from grace.left()
        root = grace.root
        if self._recorded not in ("", root.epoch):
            ago_s = self._holding.rules.documents.store_time() - (root.began or root.at)
            logger.warning(
                "store.new_epoch store=%s cause=%s ago_s=%.1f", self._loop.target.shown, root.cause or "unknown", ago_s
            )
            # A different server, with different settings, may have taken over.
            self._spawn_refresh()
        self._recorded = root.epoch
