"""Record the clients' calls and their results as a list of events in real time.

All clients of a history must share one clock, either the simulation's or that of a single machine. Every event has a
time ``at`` in seconds, and is one of these kinds:

- ``call`` has ``id``, ``process``, ``op`` (acquire, extend, release or read), ``names`` and the call's arguments. For
  ``put`` and ``get``, see ``record_checker``.
- ``return`` has ``id`` and a ``result``: ``ok``, ``no`` (refused), ``fail`` (definitely not applied) or ``unknown``. A
  successful acquire has ``grants``, a list of ``[name, slot, token]``, and a successful read has ``slots``, a list of
  ``[slot, token]``. A call that never returns counts as unknown.
- ``check`` is a holder checking its lease. It has ``process``, ``token``, ``held`` and the remaining seconds ``left``.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

Record = dict[str, Any]


class Recorder:
    """Collects events. It is not thread-safe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.events: list[Record] = []

    def call(self, process: str, op: str, names: Sequence[str], **about: Any) -> int:
        """Record the start of a call, and return the id to pass to ``returned``."""
        number = len(self.events)
        self.events.append(
            {
                "at": self._clock(),
                "kind": "call",
                "id": number,
                "process": process,
                "op": op,
                "names": list(names),
                **about,
            }
        )
        return number

    def returned(self, number: int, result: str, **about: Any) -> None:
        self.events.append({"at": self._clock(), "kind": "return", "id": number, "result": result, **about})

    def restored(self) -> None:
        """Record that the group was restored from a backup."""
        self.events.append({"at": self._clock(), "kind": "restored"})

    def check_lease(self, process: str, token: int, held: bool, left: float) -> None:
        self.events.append(
            {"at": self._clock(), "kind": "check", "process": process, "token": token, "held": held, "left": left}
        )


def save(events: Iterable[Record], path: Path) -> None:
    path.write_text("".join(json.dumps(event) + "\n" for event in events))


def load(path: Path) -> list[Record]:
    return [json.loads(line) for line in path.read_text().splitlines() if line]
