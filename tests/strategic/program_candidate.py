"""A test program that runs a strategic candidate in its own process.

Usage: ``program_candidate ADDRESS NAME NODE_ID RANK MODE FILE``. The program registers, prints ``standing``, and then
acts according to ``MODE``:

- ``stand``: stay registered without ever requesting the lease.
- ``lead``: print ``waiting``, acquire the lease, print ``leading``, and keep holding it.
- ``rounds``: acquire the lease in a loop, always electing itself, and append ``begin TOKEN`` and ``end TOKEN`` to
  ``FILE`` each time.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import tenure
import tenure.strategic

CLAIM_TIMEOUT_S = 1.0


def emit(word: str) -> None:
    sys.stdout.write(word + "\n")
    sys.stdout.flush()


class AlwaysElectSelf:
    """A strategy that always elects this process."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id

    def elect(self, candidates: tenure.strategic.Candidates, /) -> tenure.strategic.ElectionResult:
        return tenure.strategic.ElectionResult(self._node_id, {self._node_id: 1.0})


def record_round(path: Path) -> None:
    lease = tenure.current_lease()
    assert lease is not None
    # Each line is a single append, so the order of the lines in the file is the order of the events.
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(file, f"begin {lease.token}\n".encode())
    time.sleep(0.002)
    os.write(file, f"end {lease.token}\n".encode())
    os.close(file)


def hold_lease() -> None:
    emit("leading")
    time.sleep(60)


def main(address: str, name: str, node_id: str, rank: str, mode: str, path: str) -> None:
    options = tenure.ElectionOptions(wait_time=60, lease_time=30, node_id=node_id)
    strategy: tenure.strategic.Strategy = (
        AlwaysElectSelf(node_id) if mode == "rounds" else tenure.strategic.RankedStrategy()
    )
    with (
        tenure.connect(address) as coordinator,
        tenure.StrategicLeaderElector(
            coordinator, options, strategy=strategy, rank=int(rank), ttl=600, claim_timeout=CLAIM_TIMEOUT_S
        ) as elector,
    ):
        elector.stand(name)
        emit("standing")
        if mode == "stand":
            time.sleep(60)
        elif mode == "lead":
            emit("waiting")
            elector.run_if_leader(name, hold_lease)
        while mode == "rounds":
            elector.run_if_leader(name, record_round, Path(path))


if __name__ == "__main__":
    main(*sys.argv[1:])
