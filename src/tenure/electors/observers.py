"""Reports the events of an elector's runs to its listeners.

Events are only queued here, either from the run's thread or, when a lease is lost, from the client's I/O thread. The
listeners are called on other threads, so they cannot delay a run.
"""

from __future__ import annotations

import asyncio
import functools
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timezone
from typing import Any, Final

from tenure.core.values import Outcome
from tenure.electors.context import AnyLease
from tenure.observe.delivery import queue_of
from tenure.observe.listeners import ElectionEvent, ElectionListener
from tenure.observe.recorder import History
from tenure.runtime import logs
from tenure.runtime.env import entropy
from tenure.runtime.errors import OUTAGE, LeaseLostError, LossReason

logger = logs.Logger(__name__)

_RUN_ID_BYTES: Final = 16


class Listeners:
    """The listeners of one elector. ``clock`` measures the durations in their events."""

    def __init__(self, listeners: tuple[ElectionListener, ...], clock: Callable[[], float]) -> None:
        self.clock = clock
        # A ``History`` already has a queue for each of its sinks, so it is called directly.
        self._queues = [(each, None if isinstance(each, History) else queue_of(each)) for each in listeners]

    def __len__(self) -> int:
        return len(self._queues)

    def notify(self, method: str, event: ElectionEvent) -> None:
        """Queue a call to ``method`` on each listener. This never raises or blocks."""
        for listener, queue in self._queues:
            if queue is None:
                getattr(listener, method)(event)
            else:
                queue.put(functools.partial(self._call, listener, method, event))

    def _call(self, listener: ElectionListener, method: str, event: ElectionEvent) -> None:
        try:
            getattr(listener, method)(event)
        except BaseException as error:
            # Catch SystemExit too, because it would stop the queue's thread.
            logger.exception(
                "listener.failed listener=%s call=%s name=%s token=%s",
                type(listener).__name__, method, event.name, event.token,
            )  # fmt: skip
            if method != "on_listener_failed":
                self.notify("on_listener_failed", replace(event, reason=method, error=error))


class RunReport:
    """Turns the progress of one run into listener events. Create it when the run starts waiting for its lease."""

    def __init__(self, listeners: Listeners, name: str) -> None:
        self._listeners = listeners
        self._since = listeners.clock()
        self._event = ElectionEvent(name, run_id=entropy(_RUN_ID_BYTES).hex())
        # A one-item queue that ensures that the end of the lease is reported only once. Both the I/O thread and the
        # run's thread may try to report it, and only the one that pops the item does.
        self._unreported: deque[None] = deque()
        self._disarm: Callable[[], None] | None = None

    def settled(self, method: str, **fields: Any) -> None:
        """Report that the wait for the lease has ended. ``fields`` are set on this event and all later ones."""
        now = self._listeners.clock()
        at = _wall_time()
        self._event = replace(self._event, began_at=at, at=at, waited=now - self._since, **fields)
        self._since = now
        self._listeners.notify(method, self._event)

    def skipped(self, reason: str) -> None:
        self.settled("on_skipped", reason=reason)

    def acquire_failed(self, error: BaseException) -> None:
        if isinstance(error, OUTAGE):
            self.settled("on_unanswered", reason="unavailable", error=error)
        elif not isinstance(error, Exception):
            self.settled("on_unanswered", reason="given_up", error=error)

    def elected(self, lease: AnyLease) -> None:
        self.settled("on_elected", node_id=lease.node_id, slot=lease.slot, token=lease.token)
        self._unreported.append(None)
        self._disarm = lease.lost.on_set(lambda: self._end("on_lost", self._now(**_loss(lease))))

    def ended(self, lease: AnyLease, outcome: Outcome, error: BaseException | None, *, lost: bool) -> None:
        """Report that the work has finished or never started. This is called before the lease is released."""
        if self._disarm is not None:
            self._disarm()
        if lost and isinstance(error, (LeaseLostError, asyncio.CancelledError)):
            # These are only the work's reaction to the lost lease, and no failure of its own.
            error = None
        event = self._now(outcome=outcome.name.lower(), warnings=lease.warnings)
        if isinstance(error, Exception):
            self.raised(error, event)
        if lost:
            event = replace(event, **_loss(lease))
            self._end("on_lost", event)
        else:
            self._end("on_released", replace(event, reason=event.outcome))
        self._listeners.notify("on_ended", replace(event, error=error))

    def raised(self, error: Exception, event: ElectionEvent | None = None) -> None:
        """Report that the action or a latch callback raised ``error``."""
        event = replace(event or self._now(), reason=type(error).__qualname__, error=error)
        self._listeners.notify("on_action_failed", event)

    def ended_without_lease(self, error: BaseException | None) -> None:
        self._listeners.notify("on_ended", self._now(outcome="unled", error=error))

    def _now(self, **fields: Any) -> ElectionEvent:
        return replace(self._event, at=_wall_time(), held=self._listeners.clock() - self._since, **fields)

    def _end(self, method: str, event: ElectionEvent) -> None:
        try:
            self._unreported.pop()
        except IndexError:
            return
        self._listeners.notify(method, event)


def _loss(lease: AnyLease) -> dict[str, Any]:
    return {"reason": lease.lost.reason or LossReason.EXPIRED, "detail": lease.lost.detail}


def _wall_time() -> float:
    return datetime.now(timezone.utc).timestamp()
