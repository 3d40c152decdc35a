"""Lets a ``ManualClock`` skip the polls that cannot find anything, because nothing has happened.

::

    activity        QUIET_S later                                 LEAD_S before the next activity
       |-- polls run --|---------------- polls are postponed ----------------|-- polls run --|

Each timer is one of three kinds. A *poll* looks for changes, or repeats a report that has not changed. *Upkeep* keeps
leases alive and watches deadlines. Any other timer is *activity*, so a timer that this module does not know can only
make the clock slow. The beginning and the end of an advance are activity too, and so is any request while polls are
postponed.

While polls are postponed, the clock also skips upkeep until shortly before a deadline that it watches. The leases are
still renewed after a third of their time, by ``_renewals.py``.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable
from typing import Any, Final

from tenure.cluster.client.link.timeouts import RESOLUTION_S, Deadlines
from tenure.cluster.client.renewal import Session
from tenure.cluster.server.server import Server
from tenure.electors.leadership.calls import CallState, WatchedCall
from tenure.electors.leadership.watchdog import Watchdog
from tenure.electors.reports.step_downs import StepDownPoll
from tenure.electors.reports.writer import ReportWriter
from tenure.jobs.worker.cleaner import Cleaner
from tenure.jobs.worker.dispatcher import JobDispatcher
from tenure.jobs.worker.periodic import PeriodicTask
from tenure.jobs.worker.rescuer import Rescuer
from tenure.jobs.worker.ring import Ring
from tenure.testing._handoffs import Handoffs

# Long enough for every poll to see the effects of the last activity. The slowest takes 50 seconds.
QUIET_S: Final = 60.0
# Long enough for the report and the frequent polls to be back in their usual rhythm.
LEAD_S: Final = 15.0

_POLLS: Final[set[object]] = {
    StepDownPoll._begin_poll,
    ReportWriter._begin_write,
    JobDispatcher._poll,
    JobDispatcher._keep_up,
    Ring._refresh,
    Rescuer._wake_resolved,
    Cleaner._sweep,
}
_UPKEEP: Final[set[object]] = {Session._renew, Session._check_expiry, Server._sweep, Deadlines._fire, Watchdog.check}


class Purpose:
    """What a timer that calls ``fn(*args)`` is for."""

    __slots__ = ("_owner", "is_activity", "is_poll")

    def __init__(self, fn: Callable[..., object], args: tuple[object, ...]) -> None:
        method: Any = fn
        if args and isinstance(args[0], weakref.WeakMethod):
            method = args[0]()
        elif isinstance(task := getattr(fn, "__self__", None), PeriodicTask):
            method = task._work
        function = getattr(method, "__func__", None)
        self._owner = getattr(method, "__self__", None)
        self.is_poll = function in _POLLS
        self.is_activity = not self.is_poll and function not in _UPKEEP

    def quiet_for_s(self) -> float:
        """Return for how long a poll has nothing to do if nothing else happens."""
        if isinstance(cleaner := self._owner, Cleaner) and cleaner._jobs:
            return min(served.sweep_at for served in cleaner._jobs) - cleaner._storage.earliest()
        return math.inf

    def needed_at(self, due: float, handoffs: Handoffs) -> float:
        """Return when a timer that is set for ``due`` can first find anything, if the leases are renewed meanwhile."""
        owner = self._owner
        if self.is_activity:
            return due
        if isinstance(owner, Deadlines):
            return max(due, min(owner._buckets, default=math.inf) * RESOLUTION_S)
        if isinstance(owner, Watchdog):
            limits = map(_first_limit, owner._calls.copy())
            return due if _needs_probe(owner, handoffs) else max(due, min(limits, default=math.inf))
        return math.inf

    def run(self, fire: Callable[[], None], handoffs: Handoffs) -> None:
        """Fire the timer. A watchdog does not probe a loop that is known to respond, which would be a handoff."""
        watchdog = self._owner
        if not isinstance(watchdog, Watchdog) or _needs_probe(watchdog, handoffs):
            fire()
            return
        # The watchdog sends no probe while it waits for an answer.
        watchdog._unanswered_since = watchdog._backend.loop.clock()
        try:
            fire()
        finally:
            watchdog._answer_probe()

    def note_delay(self, seconds: float) -> None:
        """Note that a poll was postponed. A report would otherwise say that its process had been away."""
        if isinstance(self._owner, ReportWriter):
            self._owner._written_at += seconds


def _needs_probe(watchdog: Watchdog, handoffs: Handoffs) -> bool:
    return watchdog._probes_loop and not handoffs.is_responsive(watchdog._task.get_loop())


def _first_limit(call: WatchedCall) -> float:
    """Return the earliest time at which the watchdog may have to act on a call."""
    now = call.clock()
    if call.state is not CallState.WORKING or min(call.asked_at, call.unwanted_at) < math.inf:
        return now
    late_at = now + call.rules.late_after_s - max(0.0, call.silent_s(now))
    return min(late_at, call.heartbeat_at + (call.rules.timeout_s or math.inf))
