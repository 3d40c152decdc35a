"""The records of everything that has times.

A schedule has two records. Only a holder of its name writes the first: which time was run for last, and how the newest runs ended. Anybody
writes the second: what operators want.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta, timezone
from typing import Any, Final, Literal

from tenure.core import arguments
from tenure.core.errors import UsageError, VersionConflictError
from tenure.core.jobs.ledger import Store, slot
from tenure.core.jobs.runs import ERROR_MAX_CHARACTERS, State
from tenure.core.runtime.steps import settled
from tenure.core.values import Record

Outcome = Literal["completed", "failed", "sent"]
RUNS_KEPT: Final = 20
# So many errors of the longest kind fit into a record.
ERRORS_KEPT: Final = 10
EPOCH: Final = datetime(1970, 1, 1, tzinfo=timezone.utc)
_OPTIONAL: Final = ("requested_ms", "below", "pauses")
_UNREADABLE: Final = (ValueError, TypeError, LookupError, OverflowError, RecursionError)


def log_key(name: str) -> str:
    key = f"schedule:{name}"
    # Other schedulers allow any text as a name.
    return key if arguments.is_valid_name(key.encode("utf-8", "replace")) else f"schedule:{slot(name)}"


def control_key(name: str) -> str:
    return log_key(name).replace(":", "/", 1)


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
        outcome: ``"unknown"`` if the process died, lost its lease, or could not write down the end. ``"sent"``: Celery beat has sent
            the task. The run of a job has its state here until it is ``"completed"``.
        node_id, token: who ran it, and under which lease.
        error: why it failed. A schedule remembers that of its newest ten failures.
    """

    due: datetime
    began: datetime
    ended: datetime | None
    outcome: Outcome | State | Literal["unknown"]
    node_id: str
    token: int
    error: str | None = None


@dataclass(frozen=True, slots=True)
class RunLog:
    """The record that only a holder of the schedule's name writes.

    Attributes:
        last_ms: no earlier time will be run for.
        error: of the last run that failed.
        next_ms, followed_ms: only for other schedulers: their next time, and ``requested_ms`` of the last request that they followed.
    """

    last_ms: int | None = None
    runs: tuple[ScheduledRun, ...] = ()
    error: str | None = None
    next_ms: int | None = None
    followed_ms: int | None = None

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
                ScheduledRun(
                    at(due), at(began), None if ended is None else at(ended), _text(outcome), _text(node_id), int(token)
                )
                for due, began, ended, outcome, node_id, token in found["runs"]
            ]
            for place, error in found.get("errors", ()):
                runs[place] = replace(runs[place], error=_text(error))
            last_ms, next_ms, followed_ms = map(_whole, (found["last"], found.get("next"), found.get("followed")))
            at(next_ms or 0)
            return cls(last_ms, tuple(runs), _text(found.get("error", "")) or None, next_ms, followed_ms)
        except _UNREADABLE:
            raise _foreign(log_key(name)) from None

    def encode(self) -> bytes:
        runs = [
            (
                ms_of(run.due),
                ms_of(run.began),
                None if run.ended is None else ms_of(run.ended),
                run.outcome,
                run.node_id,
                run.token,
            )
            for run in self.runs
        ]
        errors = [(place, run.error) for place, run in enumerate(self.runs) if run.error][:ERRORS_KEPT]
        more = {"error": self.error, "next": self.next_ms, "followed": self.followed_ms, "errors": errors or None}
        given = {key: value for key, value in more.items() if value is not None}
        return json.dumps({"last": self.last_ms, "runs": runs, **given}, separators=(",", ":")).encode()

    def begin(self, due_ms: int, last_ms: int, now_ms: int, node_id: str, token: int) -> RunLog:
        run = ScheduledRun(at(due_ms), at(now_ms), None, "running", node_id, token)
        return replace(self, last_ms=max(last_ms, self.last_ms or 0), runs=(run, *self.runs[: RUNS_KEPT - 1]))

    def left_out(self) -> RunLog:
        """The newest run does not begin after all."""
        return replace(self, runs=self.runs[1:])

    def end(self, now_ms: int, outcome: Outcome, error: BaseException | None = None) -> RunLog:
        text = (
            None
            if error is None
            else f"{type(error).__name__}: {error}"[:ERROR_MAX_CHARACTERS].encode(errors="replace").decode()
        )
        ended = replace(self.runs[0], ended=at(now_ms), outcome=outcome, error=text)
        return replace(self, runs=(ended, *self.runs[1:]), error=text or self.error)


@dataclass(frozen=True, slots=True)
class Control:
    """What operators want. ``resumed_ms``: earlier times are left out. ``run_after``: run once more if the run with this token is the
    newest; 0: if there was none. ``requested_ms``: when that was asked for. ``below``: lower versions of a job are paused.
    ``pauses``: how often it was paused."""

    paused: bool = False
    resumed_ms: int = 0
    run_after: int | None = None
    requested_ms: int = 0
    below: int = 0
    pauses: int = 0

    @classmethod
    def read(cls, name: str, record: Record | None) -> Control:
        if record is None:
            return cls()
        try:
            # A later release may add keys.
            found = json.loads(record.value)
            later = (int(found.get(key, 0)) for key in _OPTIONAL)
            return cls(bool(found["paused"]), int(found["resumed_ms"]), _whole(found["run_after"]), *later)
        except _UNREADABLE:
            raise _foreign(control_key(name)) from None

    def encode(self) -> bytes:
        return json.dumps({key: value for key, value in asdict(self).items() if value or key not in _OPTIONAL}).encode()

    def requests(self, name: str, newest: Record | None) -> bool:
        """Whether somebody asked for a run, and none has begun since. ``newest``: the record of the newest run."""
        followed_ms = RunLog.read(name, newest).followed_ms
        return self.run_after == token_of(newest) if followed_ms is None else self.requested_ms > followed_ms


def token_of(record: Record | None) -> int:
    return 0 if record is None else record.token or 0


def _whole(value: Any) -> int | None:
    return None if value is None else int(value)


def _text(value: Any) -> Any:
    """Raises TypeError or ValueError unless this is text that can be shown."""
    return str.encode(value).decode()


def _foreign(key: str) -> UsageError:
    return UsageError(
        f"the record {key!r} was not written by a schedule", "give the schedule another name, or delete it"
    )


def ms_of(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)


# What an operator wants now, from what was wanted, the record of the newest run, and the present time in milliseconds.
Change = Callable[[Control, Record | None, int], Control]


async def change_control(store: Store, name: str, change: Change) -> None:
    while True:
        newest, found = await store.get(log_key(name)), await store.get(control_key(name))
        wanted = change(Control.read(name, found), newest, round(store.now() * 1000))
        with contextlib.suppress(VersionConflictError):
            await settled(
                store.records.put(control_key(name), wanted.encode(), expected_version=found.version if found else 0)
            )
            return
