"""A replica that takes a lock over and over until SIGTERM. Its argument is the settings for ``join``, as JSON."""

from __future__ import annotations

import json
import signal
import sys
import time

import tenure
from tenure.cli.child_process import exit_with_parent


def main() -> None:
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: signals.append(number))
    exit_with_parent()
    with tenure.join(**json.loads(sys.argv[1]), ready_timeout=60) as coordinator:
        while not signals:
            if (lease := coordinator.acquire("shared")) is not None:
                with lease:
                    sys.stdout.write(f"token {lease.token}\n")
            time.sleep(0.05)


if __name__ == "__main__":
    main()
