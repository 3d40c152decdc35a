"""An operator's request that a leader hand over its work, from storing it to noticing it.

All requests are in one record. A leader's process polls it, and the other workers of that leader's replica read it when
they are granted the lease.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.backend import Backend
from tenure.core.limits import STEP_DOWN_MAX_S
from tenure.core.requests import Requests
from tenure.core.values import LeaderInfo, Record
from tenure.electors.reports import records as reports
from tenure.electors.reports.editing import ElectionRefused, update_record
from tenure.electors.reports.mishaps import spawn_logged
from tenure.electors.reports.reading import read_reports
from tenure.electors.reports.records import StepDown
from tenure.runtime import logs
from tenure.runtime.env import Timer
from tenure.runtime.errors import CoordinationError, UsageError

logger = logs.Logger(__name__)

STEP_DOWNS_KEPT: Final = 64
STEP_DOWN_POLL_S: Final = 2.0

OnStepDown = Callable[[float], object]


async def request_step_down(
    coordinator: AnyCoordinator,
    name: str,
    slot: int | None = None,
    backoff_s: arguments.Seconds = 0,
    *,
    node_id: str | None = None,
) -> LeaderInfo:
    """Ask a leader to stop its work and then release its lease. Returns that leader, without waiting for it.

    Args:
        slot, node_id: select one of several leaders.
        backoff_s: for how many seconds the leader's replica stays out of the election.

    Raises:
        UsageError: an argument is invalid, or it does not select one leader.
        ElectionRefused: nobody leads, the holder is not a running leader, latch or command, or there is no standby.
    """
    arguments.name(name)
    arguments.slot(slot)
    backoff_ms = arguments.duration_ms(backoff_s, "backoff_s", 0, STEP_DOWN_MAX_S * 1000)
    requests = coordinator._requests("elections")
    elections, now = await read_reports(requests, name)
    group = await requests.state(name.encode())
    election = elections.get(name)
    if election is not None and election.entry.kind == "supervisor":
        raise ElectionRefused(f"{name!r} is a supervisor, not a leader", "to move its keys, close it in that process")
    leader = _selected(name, group.leaders, slot, node_id)
    participants = election.participants() if election else Counter()
    if election is None or election.entry.kind == "migration" or leader.node_id not in participants:
        raise ElectionRefused(
            f"{leader.node_id} holds {name!r}, but not as a running leader or latch, so it cannot step down",
            "wait for its lease to end, or revoke it",
        )
    standbys = election.standbys(group.leaders, now)
    if not group.waiters and not standbys:
        raise ElectionRefused(
            f"{name!r} has no standby that could take over from {leader.node_id}", "start another participant first"
        )
    replicas = {each.node_id: each.replica for each, _ in election.running}
    replica = replicas[leader.node_id]
    can_leave = any(replicas[each] != replica for each in standbys)
    request = StepDown(name, leader.token, backoff_ms / 1000, replica if can_leave else "", now)
    await _replace_request(requests, name, leader.token, [request])
    return leader


def _selected(name: str, leaders: Sequence[LeaderInfo], slot: int | None, node_id: str | None) -> LeaderInfo:
    if not leaders:
        raise ElectionRefused(f"nobody leads {name!r}", "check the name and the state of the election")
    matching = [each for each in leaders if slot in (None, each.slot) and node_id in (None, each.node_id)]
    if len(matching) != 1:
        listed = ", ".join(f"{each.node_id} in slot {each.slot}" for each in leaders)
        problem = f"{name!r} has {len(matching)} leaders" if matching else f"{name!r} has no such leader"
        raise UsageError(problem, f"choose one by its slot or node: {listed}")
    return matching[0]


async def has_begun(coordinator: AnyCoordinator, name: str, holder: LeaderInfo) -> bool:
    """Return False for a leader that has not reported this term, and may still leave the lease to another replica."""
    elections, _ = await read_reports(coordinator._requests("elections"), name)
    if name not in elections or holder.node_id not in elections[name].participants():
        return True
    return any(term.token == holder.token for term in elections[name].entry.terms)


async def withdraw_step_down(coordinator: AnyCoordinator, name: str, token: int) -> None:
    """Remove a request. A leader that has already seen it still steps down."""
    await _replace_request(coordinator._requests("elections"), name, token, [])


async def _replace_request(requests: Requests, name: str, token: int, new: list[StepDown]) -> None:
    def changed(record: Record | None) -> bytes:
        others = [each for each in reports.step_downs_in(record) if (each.name, each.token) != (name, token)]
        return reports.encoded_step_downs([*others, *new][-STEP_DOWNS_KEPT:])

    await update_record(requests, reports.STEP_DOWNS, changed)


class StepDownPoll:
    """Notices the requests for the leaders of one backend. It runs on the I/O thread."""

    def __init__(self, backend: Backend) -> None:
        # A strong reference from a timer would keep an unreferenced coordinator open.
        self._backend = weakref.ref(backend)
        self._loop = backend.loop
        self._leading: dict[tuple[str, int], OnStepDown] = {}
        self._poller: asyncio.Task[None] | None = None
        self._poll_timer: Timer | None = None

    def close(self) -> None:
        for pending in (self._poller, self._poll_timer):
            if pending is not None:
                pending.cancel()
        # The traceback of a cancelled task would keep the backend alive.
        self._poller = None

    def watch(self, name: str, token: int, on_step_down: OnStepDown) -> None:
        self._leading[name, token] = on_step_down
        self._plan_poll()

    def unwatch(self, name: str, token: int) -> None:
        self._leading.pop((name, token), None)

    def _plan_poll(self) -> None:
        if self._poll_timer is None:
            self._poll_timer = self._loop.call_later(STEP_DOWN_POLL_S, self._begin_poll)

    def _begin_poll(self) -> None:
        self._poll_timer = None
        if self._leading and (backend := self._backend()) is not None:
            self._plan_poll()
            if self._poller is None or self._poller.done():
                self._poller = spawn_logged(
                    self._loop, self._poll(Requests(backend, backend.timeout_s, background=True))
                )

    async def _poll(self, requests: Requests) -> None:
        with contextlib.suppress(CoordinationError):
            for each in reports.step_downs_in(await requests.read_record(reports.STEP_DOWNS)):
                if on_step_down := self._leading.pop((each.name, each.token), None):
                    logger.info(
                        "election.step_down name=%s token=%d backoff_s=%g", each.name, each.token, each.backoff_s
                    )
                    # The leader's event loop may have been closed.
                    with contextlib.suppress(RuntimeError):
                        on_step_down(each.backoff_s)
