"""The notifications that workers receive."""

from __future__ import annotations

import contextlib
from typing import Literal, NamedTuple, get_args

from tenure.jobs.records import StoredRun
from tenure.jobs.storage.keys import EntryKey, is_queued, slot

Kind = Literal["ready", "cancel", "control", "workers", "died", "outbox"]


class Ready(NamedTuple):
    """The details that a worker needs to decide whether and when to claim a queued run.

    ``announced`` is True if they came from a notification rather than from listing the queue.
    """

    entry: str
    slot: str
    version: int
    due: float
    bypassed_pause: int | None
    announced: bool = False

    @property
    def queued_at(self) -> float:
        parts = EntryKey.of(self.entry)
        return parts.time if parts else 0.0

    @classmethod
    def of(cls, entry: str, run: StoredRun) -> Ready:
        due = 0.0 if run.state == "ready" else run.wake_at or 0.0
        return cls(entry, slot(run.id), run.version, due, run.bypassed_pause)


class Message(NamedTuple):
    """A notification broadcast to all workers. Workers also poll, so a lost message only causes a delay.

    A ``"ready"`` message carries a ``run``. ``name`` is the run's key segment for ``"cancel"``, and the worker's lease
    name for ``"died"``. ``"control"`` and ``"workers"`` signal that those records have changed, and ``"outbox"`` that a
    transaction has submitted a run.
    """

    kind: Kind
    job: str = ""
    name: str = ""
    run: Ready | None = None

    def __str__(self) -> str:
        run = self.run
        more = () if run is None else (run.entry, run.slot, run.version, run.due, run.bypassed_pause or 0)
        return ",".join(map(str, (self.kind, self.job, self.name, *more)))

    @classmethod
    def parse(cls, text: str) -> Message | None:
        """Parse a message, or return None if this release does not recognize it."""
        with contextlib.suppress(ValueError):
            kind, job, name, *more = text.split(",")
            if kind == "ready":
                entry, run_slot, version, due, pause = more[:5]
                run = Ready(entry, run_slot, int(version), float(due), int(pause) or None, announced=True)
                return cls("ready", job, name, run)
            kinds: tuple[Kind, ...] = get_args(Kind)
            return cls(kinds[kinds.index(kind)], job, name)
        return None


def ready_message(run: StoredRun) -> Message | None:
    if run.entry is None or not is_queued(run.entry):
        return None
    return Message("ready", run.job, run=Ready.of(run.entry, run))
