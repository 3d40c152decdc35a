"""Schedules, for operators: pause, resume and run one now, and see what ran when. ``tenure.jobs.schedule`` runs them.

A schedule has two records. Only a holder of its name writes the first: which time was run for last, and how the newest runs ended. Anybody
writes the second: what operators want.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta, timezone
from functools import partial
from typing import Any, Final, Literal

from tenure.core import arguments
from tenure.core.errors import UsageError, VersionConflictError
from tenure.core.jobs.ledger import Store
from tenure.core.records import AsyncRecords, Records
from tenure.core.runtime.steps import settled, without_loop
from tenure.core.values import Record
from tenure.core.verbs import AsyncVerbs, Backends, Verbs

Outcome = Literal["completed", "failed"]
RUNS_KEPT: Final = 20
# A run is written down a moment before its function is called. ``pause`` gives such a run this long to get going.
STARTING_S: Final = 0.25
EPOCH: Final = datetime(1970, 1, 1, tzinfo=timezone.utc)
_UNREADABLE: Final = (ValueError, TypeError, LookupError, OverflowError, RecursionError)


def log_key(name: str) -> str:
    return f"schedule:{name}"


def control_key(name: str) -> str:
    return f"schedule/{name}"


KEYS: Final = (log_key, control_key)


def _names(keys: Iterable[str]) -> list[str]:
    names = {key[len(log_key("")) :] for key in keys}
    return sorted(name for name in names if arguments.is_valid_name(name.encode()))


def at(ms: int) -> datetime:
    """A time in milliseconds since 1970, in UTC."""
    return EPOCH + timedelta(milliseconds=ms)


def run_id(due_ms: int) -> str:
    """The id of a job's run for this time."""
    return at(due_ms).isoformat(timespec="milliseconds" if due_ms % 1000 else "seconds").replace("+00:00", "Z")


@dataclass(frozen=True, slots=True)
class ScheduledRun:
    """One run of a schedule. All times are in UTC, by the clock of the process that ran it.

    Attributes:
        due: the time that it ran for. For a run on request, when it began.
        began, ended: when the function was called, and when it ended. ``ended`` is None if that is not known.
        outcome: ``"unknown"`` if the process died, lost its lease, or could not write down the end.
        node_id, token: who ran it, and under which lease.
    """

    due: datetime
    began: datetime
    ended: datetime | None
    outcome: Literal["running", "completed", "failed", "unknown"]
    node_id: str
    token: int


@dataclass(frozen=True, slots=True)
class ScheduleState:
    """A schedule, as all processes see it. ``requested``: ``run_now`` was called, and no run has begun since. ``runs``: the newest 20, the
    newest first."""

    name: str
    paused: bool
    requested: bool
    runs: tuple[ScheduledRun, ...]


@dataclass(frozen=True, slots=True)
class RunLog:
    """The record that only a holder of the schedule's name writes. ``last_ms``: no earlier time will be run for."""

    last_ms: int | None = None
    runs: tuple[ScheduledRun, ...] = ()

    @classmethod
    def read(cls, name: str, record: Record | None) -> RunLog:
        if record is None:
            return cls()
        try:
            found = json.loads(record.value)
            if type(found) is int:
                # Earlier checkouts wrote nothing else.
                return cls(found)
            runs = [
                ScheduledRun(at(due), at(began), None if ended is None else at(ended), _text(outcome), _text(node_id), int(token))
                for due, began, ended, outcome, node_id, token in found["runs"]
            ]
            return cls(int(found["last"]), tuple(runs))
        except _UNREADABLE:
            raise _foreign(log_key(name)) from None

    def encode(self) -> bytes:
        runs = [
            (_ms(run.due), _ms(run.began), None if run.ended is None else _ms(run.ended), run.outcome, run.node_id, run.token)
            for run in self.runs
        ]
        return json.dumps({"last": self.last_ms, "runs": runs}, separators=(",", ":")).encode()

    def begin(self, due_ms: int, last_ms: int, now_ms: int, node_id: str, token: int) -> RunLog:
        run = ScheduledRun(at(due_ms), at(now_ms), None, "running", node_id, token)
        return RunLog(max(last_ms, self.last_ms or 0), (run, *self.runs[: RUNS_KEPT - 1]))

    def left_out(self) -> RunLog:
        """The newest run does not begin after all."""
        return replace(self, runs=self.runs[1:])

    def end(self, now_ms: int, outcome: Outcome) -> RunLog:
        return replace(self, runs=(replace(self.runs[0], ended=at(now_ms), outcome=outcome), *self.runs[1:]))


@dataclass(frozen=True, slots=True)
class Control:
    """What operators want. ``resumed_ms``: earlier times are left out. ``run_after``: run once more if the run with this token is the
    newest; 0: if there was none. ``requested_ms``: when that was asked for. ``below``: lower versions of a job are paused."""

    paused: bool = False
    resumed_ms: int = 0
    run_after: int | None = None
    requested_ms: int = 0
    below: int = 0

    @classmethod
    def read(cls, name: str, record: Record | None) -> Control:
        if record is None:
            return cls()
        try:
            # A later release may add keys.
            found = json.loads(record.value)
            run_after = None if found["run_after"] is None else int(found["run_after"])
            later = int(found.get("requested_ms", 0)), int(found.get("below", 0))
            return cls(bool(found["paused"]), int(found["resumed_ms"]), run_after, *later)
        except _UNREADABLE:
            raise _foreign(control_key(name)) from None

    def encode(self) -> bytes:
        later = ("requested_ms", "below")
        return json.dumps({key: value for key, value in asdict(self).items() if value or key not in later}).encode()

    def requests(self, newest: Record | None) -> bool:
        """Whether somebody asked for a run, and none has begun since. ``newest``: the record of the newest run."""
        return self.run_after == token_of(newest)


def token_of(record: Record | None) -> int:
    return 0 if record is None else record.token or 0


def _text(value: Any) -> Any:
    """Raises TypeError or ValueError unless this is text that can be shown."""
    return str.encode(value).decode()


def _foreign(key: str) -> UsageError:
    return UsageError(f"the record {key!r} was not written by a schedule", "give the schedule another name, or delete it")


def _starting_s(name: str, record: Record | None) -> float:
    runs = RunLog.read(name, record).runs
    return STARTING_S if runs and runs[0].outcome == "running" else 0.0


def _ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)


async def _state(verbs: Schedules | AsyncSchedules, name: str, timeout: arguments.Seconds | None) -> ScheduleState:
    get = partial(verbs._records.get, timeout=timeout)
    backend, timeout_s = verbs._open("schedules", timeout)
    wanted = Control.read(name, await settled(get(control_key(name))))
    while True:
        log = await settled(get(log_key(name)))
        leaders = (await settled(verbs._run(backend.state(arguments.name(name), True, timeout_s)))).leaders
        # A run may have begun or ended between the two.
        if log == await settled(get(log_key(name))):
            break
    token = leaders[0].token if leaders else 0
    runs = tuple(
        replace(run, outcome="unknown") if run.outcome == "running" and run.token != token else run
        for run in RunLog.read(name, log).runs
    )
    return ScheduleState(name, wanted.paused, wanted.requests(log), runs)


# What an operator wants now, from what was wanted, the record of the newest run, and the present time in milliseconds.
Change = Callable[[Control, Record | None, int], Control]


def _pause(control: Control, newest: Record | None, now_ms: int) -> Control:
    return replace(control, paused=True)


def _resume(control: Control, newest: Record | None, now_ms: int) -> Control:
    return replace(control, paused=False, resumed_ms=now_ms) if control.paused else control


def _run_now(control: Control, newest: Record | None, now_ms: int) -> Control:
    if control.requests(newest):
        return control
    return replace(control, run_after=token_of(newest), requested_ms=max(now_ms, control.requested_ms + 2))


async def change_control(store: Store, name: str, change: Change) -> None:
    while True:
        newest, found = await store.get(log_key(name)), await store.get(control_key(name))
        wanted = change(Control.read(name, found), newest, round(store.now() * 1000))
        with contextlib.suppress(VersionConflictError):
            await settled(store.records.put(control_key(name), wanted.encode(), expected_version=found.version if found else 0))
            return


async def _change(verbs: Schedules | AsyncSchedules, name: str, change: Change, timeout: arguments.Seconds | None) -> None:
    records, key = verbs._records, control_key(name)
    while True:
        newest = await settled(records.get(log_key(name), timeout=timeout))
        found = await settled(records.get(key, timeout=timeout))
        wanted = change(Control.read(name, found), newest, round(verbs._backend.loop.wall() * 1000))
        with contextlib.suppress(VersionConflictError):
            await settled(records.put(key, wanted.encode(), expected_version=found.version if found else 0, timeout=timeout))
            return


class Schedules(Verbs):
    """``coordinator.schedules``. Names are as stored, such as ``tenant:acme:report`` for a tenant's schedule.

    ``timeout``: seconds for each request; None: the coordinator's. Errors as in ``Records``, and UsageError if the name's records are not
    those of a schedule.
    """

    def __init__(self, backends: Backends) -> None:
        super().__init__(backends)
        self._records = Records(backends)

    def state(self, name: str, *, timeout: arguments.Seconds | None = None) -> ScheduleState:
        """Whether the schedule is paused, and what ran when. A schedule that has never run has no runs."""
        return without_loop(_state(self, name, timeout))

    def names(self, prefix: str = "", *, timeout: arguments.Seconds | None = None) -> list[str]:
        """The schedules that have run, or that somebody has paused or asked to run, in the order of their names."""
        found = (self._records.list(key(prefix), timeout=timeout) for key in KEYS)
        return _names(name for listing in found for name, _ in listing)

    def pause(self, name: str, *, timeout: arguments.Seconds | None = None) -> None:
        """Let no further run begin, in any process. A run that has begun goes on. Times that pass meanwhile are left out."""
        without_loop(_change(self, name, _pause, timeout))
        threading.Event().wait(_starting_s(name, self._records.get(log_key(name), timeout=timeout)))

    def resume(self, name: str, *, timeout: arguments.Seconds | None = None) -> None:
        """End the pause. The next run is for the first time after now, whatever ``catch_up`` says."""
        without_loop(_change(self, name, _resume, timeout))

    def run_now(self, name: str, *, timeout: arguments.Seconds | None = None) -> None:
        """Ask for one run, even if the schedule is paused. One of the processes that have it begins within five seconds.

        If a run is under way, the new one follows it. If no process has the schedule, the first one to start it runs at once. If you ask
        again before the run begins, there is still one run.
        """
        without_loop(_change(self, name, _run_now, timeout))


class AsyncSchedules(AsyncVerbs):
    """The verbs of ``Schedules`` as coroutines."""

    def __init__(self, backends: Backends) -> None:
        super().__init__(backends)
        self._records = AsyncRecords(backends)

    async def state(self, name: str, *, timeout: arguments.Seconds | None = None) -> ScheduleState:
        """See ``Schedules.state``."""
        return await _state(self, name, timeout)

    async def names(self, prefix: str = "", *, timeout: arguments.Seconds | None = None) -> list[str]:
        """See ``Schedules.names``."""
        return _names([name for key in KEYS async for name, _ in self._records.list(key(prefix), timeout=timeout)])

    async def pause(self, name: str, *, timeout: arguments.Seconds | None = None) -> None:
        """See ``Schedules.pause``."""
        await _change(self, name, _pause, timeout)
        await asyncio.sleep(_starting_s(name, await self._records.get(log_key(name), timeout=timeout)))

    async def resume(self, name: str, *, timeout: arguments.Seconds | None = None) -> None:
        """See ``Schedules.resume``."""
        await _change(self, name, _resume, timeout)

    async def run_now(self, name: str, *, timeout: arguments.Seconds | None = None) -> None:
        """See ``Schedules.run_now``."""
        await _change(self, name, _run_now, timeout)
