"""A worker process for the system tests, which competes for one lease and logs each run.

An unexpected exception makes it exit with status 1, which fails the test.
"""

from __future__ import annotations

import argparse
import signal
import sys
import threading
import time
from pathlib import Path

import tenure
from tenure.cli.child_process import exit_with_parent
from tests.cluster.support_run_log import RunLog


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--connect")
    parser.add_argument("--join")
    parser.add_argument("--peers", default="")
    parser.add_argument("--data-dir")
    parser.add_argument("--name", required=True)
    parser.add_argument("--log", type=Path, required=True)
    parser.add_argument("--run-s", type=float, default=0.01)
    parser.add_argument("--wait-s", type=float, default=2.0)
    return parser.parse_args()


def _open(args: argparse.Namespace) -> tenure.Coordinator:
    if args.connect:
        return tenure.connect(args.connect)
    # Tests stop the workers in turn, so the second one drains for its whole timeout while the third keeps working.
    return tenure.join(args.join, args.peers.split(","), data_dir=args.data_dir, durability="process", drain_timeout=1)


def main() -> int:
    args = _arguments()
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    exit_with_parent()
    log = RunLog(args.log)
    options = tenure.ElectionOptions(wait_time=args.wait_s, lease_time=10.0, auto_extend=True)

    def work() -> None:
        lease = tenure.current_lease()
        assert lease is not None
        log.begin(lease.token)
        time.sleep(args.run_s)
        log.end(lease.token)

    with _open(args) as coordinator:
        elector = tenure.LeaderElector(coordinator, options)
        while not stopped.is_set():
            try:
                elector.run_if_leader(args.name, work)
            except (tenure.Unavailable, tenure.Indeterminate, tenure.LeaseLostError) as error:
                sys.stderr.write(f"{type(error).__name__}: {error}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
