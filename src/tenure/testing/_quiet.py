"""Lets a ``ManualClock`` skip the polls that cannot find anything, because nothing has happened.

::

    activity        QUIET_S later                                 LEAD_S before the next activity
       |-- polls run --|---------------- polls are postponed ----------------|-- polls run --|

Each timer is one of three kinds. A *poll* looks for changes, or repeats a report that has not changed. *Upkeep* keeps
leases alive and watches deadlines. Any other timer is *activity*, so a timer that this module does not know can only
make the clock slow. The beginning and the end of an advance are activity too, and so is any request while polls are
postponed.

While polls are postponed, the clock also skips the upkeep that cannot find anything yet. Meanwhile, ``_renewals.py``
renews each session within a third of its time.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable
from typing import Any, Final

from tenure.cluster.client.link.timeouts import RESOLUTION_S, Deadlines
from tenure.cluster.client.renewal import Session
from tenure.cluster.server.server import Server
from tenure.electors.leadership.calls import WatchedCall
from tenure.electors.leadership.watchdog import Watchdog
from tenure.electors.reports.step_downs import StepDownPoll
from tenure.electors.reports.writer import ReportWriter
from tenure.jobs.worker.cleaner import Cleaner
from tenure.jobs.worker.dispatcher import JobDispatcher
from tenure.jobs.worker.periodic import PeriodicTask
from tenure.jobs.worker.rescuer import Rescuer
from tenure.jobs.worker.ring import Ring
from tenure.testing._handoffs import SILENCE_MAX, Handoffs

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
            # A task of the call may begin to send heartbeats at any time, and ``late_after`` counts from then on.
            return due + owner._rules.late_after_s * SILENCE_MAX if _is_resting(owner, handoffs) else due
        # Polls are postponed anyway. The other upkeep renews sessions, or waits for the expiry that a renewal prevents.
        return math.inf

    def run(self, fire: Callable[[], None], handoffs: Handoffs) -> None:
        """Fire the timer. A resting watchdog does not probe its event loop, because that would be a handoff."""
        watchdog = self._owner
        if not (isinstance(watchdog, Watchdog) and watchdog._probes_loop and _is_resting(watchdog, handoffs)):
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


def _is_resting(watchdog: Watchdog, handoffs: Handoffs) -> bool:
    """Return whether the watchdog's leader only waits, on a loop that responds, and its coordinator has the lease.

    Anything else may depend on real time, which a faster clock would outrun: the heartbeats of a call, the pause after
    a failure, and the calls that a supervisor starts without telling the clock.
    """
    leases = list(watchdog._backend.held.leases.values())
    is_leading = watchdog._reporter.kind == "leader" and any(watchdog._owns(each.shown) for each in leases)
    if not is_leading or not all(map(_only_waits, watchdog._calls.copy())):
        return False
    return not watchdog._probes_loop or handoffs.is_responsive(watchdog._task.get_loop())


def _only_waits(call: WatchedCall) -> bool:
    is_wanted = min(call.asked_at, call.unwanted_at) == math.inf
    # The silence is negative while a wait for ``stop`` counts as a sign of life.
    return is_wanted and call.rules.timeout_s is None and call.silent_s(call.clock()) < 0
