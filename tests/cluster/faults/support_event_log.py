"""Per-process logs of ``tests.simulation.history`` events, and a function that merges them into one history.

A process may be paused between any two instructions. To keep the timestamps truthful, a call is logged before it is
made and its return afterwards, and a lease check is only logged if the clock shows that it was not interrupted.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path

import tenure
from tenure.runtime.env import boot_clock
from tests.simulation.history.recorder import Record, Recorder, load

CHECK_DURATION_MAX_S = 0.005
"""This must be below the checker's tolerance, because the checker compares the remaining time across lease checks."""

_NUMBERS_MAX = 1_000


class _Lines(list[Record]):
    """A list that also appends each event to a file in a single write, so that a kill never leaves a partial line."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)

    def append(self, event: Record) -> None:
        super().append(event)
        os.write(self._descriptor, json.dumps(event).encode() + b"\n")

    def close(self) -> None:
        os.close(self._descriptor)


class EventLog(Recorder):
    """The events of one process, in a file."""

    def __init__(self, path: Path) -> None:
        super().__init__(boot_clock)
        self._lines = _Lines(path)
        self.events = self._lines

    def poll_lease(self, process: str, lease: tenure.Lease) -> bool:
        """Return whether the holder still considers the lease held, and log the result."""
        at = boot_clock()
        held = lease.confidence != "lost"
        left = lease.remaining()
        if boot_clock() - at <= CHECK_DURATION_MAX_S:
            self.events.append(
                {"at": at, "kind": "check", "process": process, "token": lease.token, "held": held, "left": left}
            )
        return held

    def close(self) -> None:
        self._lines.close()


def merged(paths: Sequence[Path], *more: Sequence[Record]) -> list[Record]:
    """Merge the logs of several processes into one history, sorted by time and with unique call ids."""
    assert len(paths) < _NUMBERS_MAX
    events: list[Record] = [event for each in more for event in each]
    for number, path in enumerate(paths):
        for event in load(path):
            if "id" in event:
                event["id"] = event["id"] * _NUMBERS_MAX + number
            events.append(event)
    return sorted(events, key=lambda event: float(event["at"]))
