"""One worker of the demo: it contends for a job and logs each run."""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path

from tenure.cli.child_process import end_with_parent
from tenure.cli.group.run_log import RunLog
from tenure.cluster.client.connect import connect
from tenure.core.errors import CoordinationError
from tenure.core.lease import Lease

_LOOK_S = 0.02


class Worker:
    """After TERM it finishes its run. It does not wait for another turn."""

    def __init__(self) -> None:
        self.stopped = False
        self._working = False

    def stop(self, _number: int, _frame: object) -> None:
        self.stopped = True
        if not self._working:
            sys.exit(0)

    def work(self, lease: Lease, log: RunLog, run_s: float) -> None:
        self._working = True
        with lease:
            log.begin(lease.token)
            until = time.monotonic() + run_s
            while time.monotonic() < until and lease.confidence != "lost":
                # The demo's work only takes time.
                time.sleep(_LOOK_S)
            log.end(lease.token)
        self._working = False


def main() -> int:
    nodes, name, lease_s, run_s, wait_s, log_path = sys.argv[1:]
    worker = Worker()
    signal.signal(signal.SIGTERM, worker.stop)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    end_with_parent()
    log = RunLog(Path(log_path))
    with connect(nodes) as coordinator:
        while not worker.stopped:
            try:
                lease = coordinator.acquire(name, lease_time=float(lease_s), wait_time=float(wait_s), auto_extend=True)
                if lease is not None:
                    worker.work(lease, log, float(run_s))
            except CoordinationError as error:
                sys.stderr.write(f"{type(error).__name__}: {error}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
