"""Serve many keys with three supervisors, kill one of them, and measure how soon all keys are served again."""

from __future__ import annotations

import argparse
import asyncio
import json
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import tenure
from bench.report import ROOT, argument_parser, columns, print_line
from tenure.core.limits import RENEWED_LEASE_S
from tenure.recipes.supervision.service import MOVES_PER_STEP
from tenure.recipes.supervision.settings import MAX_KEYS, OTHER_STORE_KEYS, STORE_KEYS
from tenure.testing import eventually
from tests.stores.support_servers import Redis
from tests.system.preferred import backend

DESCRIPTION = """\
Three processes run a supervisor with the default lease. Each call sleeps for 1 ms.
When each serves its third of the keys, they run for two lease times, and then one is killed.

The run fails if a process has over 300 threads, if a lease is lost, or if the other two have not called the work for
every key within the lease time plus 5 s, and the time to start the keys that each takes over. That is a second for
every 1,000 keys, or as long for each key as the first start took, if the machine is slower than that.
Keys beyond the processes' max_keys need not be served, but the health check must report them.

With --alone, one process serves all keys for that long, and the run fails if it loses a lease.
"""
BACKENDS = {"raft": MAX_KEYS, **STORE_KEYS, "sqlite": OTHER_STORE_KEYS}
REPLICAS = 3
THREADS_MAX = 300
TAKEOVER_MAX_S = RENEWED_LEASE_S + 5
CALL_S = 0.001
PATIENCE_S = 300.0


class Tally:
    """Counts what one replica serves, and keeps the counts in a file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._leases: dict[str, Any] = {}
        self._lost: list[str] = []
        self._calls = 0

    def served(self, key: str) -> None:
        self._calls += 1
        lease = tenure.current_lease()
        if lease is not None and self._leases.get(key) is not lease:
            self._leases[key] = lease
            lease.lost.on_set(lambda: self._lost.append(key))

    def publish(self) -> None:
        threads = 0
        draft = self._file.with_suffix(".new")
        while True:
            threads = max(threads, threading.active_count())
            counts = {
                "keys": sum(lease.remaining() > 0 for lease in self._leases.copy().values()),
                "calls": self._calls,
                "threads": threads,
                "lost": len(self._lost),
                "MiB": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10,
                "CPU s": round(time.process_time(), 1),
            }
            draft.write_text(json.dumps(counts))
            draft.replace(self._file)
            time.sleep(0.5)


def replica(address: str, tally: Tally, options: argparse.Namespace) -> None:
    keys = frozenset(f"tenant-{number}" for number in range(options.keys))
    coordinator = tenure.connect(address)
    settings = {"pause": options.pause, "max_keys": options.max_keys}

    def work(key: str) -> None:
        tally.served(key)
        time.sleep(CALL_S)

    async def work_async(key: str) -> None:
        tally.served(key)
        await asyncio.sleep(CALL_S)

    threading.Thread(target=tally.publish, daemon=True).start()
    if options.asyncio:
        asyncio.run(tenure.aio.Supervisor(coordinator, keys.copy, work_async, **settings).run())
    else:
        tenure.serve(tenure.Supervisor(coordinator, keys.copy, work, **settings))


def read(files: list[Path]) -> list[dict[str, Any]]:
    return [json.loads(file.read_text()) for file in files if file.exists()]


def seconds_until_shared(files: list[Path], options: argparse.Namespace) -> float:
    keys = min(options.keys, len(files) * options.max_keys)

    def is_shared() -> bool:
        shares = [each["keys"] for each in read(files)]
        return len(shares) == len(files) and sum(shares) == keys and max(shares) - min(shares) <= 1

    began = time.monotonic()
    try:
        eventually(is_shared, PATIENCE_S)
    except AssertionError:
        raise SystemExit(f"FAILED: the keys are not all served after {PATIENCE_S:g} s: {read(files)}") from None
    return time.monotonic() - began


def call_rate(before: list[dict[str, Any]], after: list[dict[str, Any]]) -> str:
    calls, cpu_s = (
        sum(each[name] for each in after) - sum(each[name] for each in before) for name in ("calls", "CPU s")
    )
    return f"At rest, the processes made {calls:,} calls, or {calls / max(cpu_s, 0.1):,.0f} per second of CPU time"


def report_of_excess(address: str) -> str:
    deadline = time.monotonic() + PATIENCE_S
    with tenure.connect(address) as observer:
        while time.monotonic() < deadline:
            for problem in observer.problems():
                if "max_keys" in problem.message:
                    return problem.message
            time.sleep(5)
    raise SystemExit("FAILED: the keys beyond max_keys are not reported")


@contextmanager
def replicas(kind: str, count: int) -> Iterator[tuple[str, list[Path], subprocess.Popen[bytes]]]:
    """Start a backend and the replicas. Yield its address, their files, and the process of the last one."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if kind == "redis":
            address = stack.enter_context(Redis().running()).url + "?grace=0"
        elif kind == "sqlite":
            address = f"sqlite:///{home}/tenure.db"
        else:
            address = stack.enter_context(backend(kind, home))
        files = [home / f"replica-{number}" for number in range(count)]
        for file in files:
            command = [sys.executable, "-m", "bench.keys", *sys.argv[1:], "--replica", address, str(file)]
            process = stack.enter_context(subprocess.Popen(command, cwd=ROOT))
            stack.callback(process.kill)
        yield address, files, process


def run_alone(options: argparse.Namespace) -> bool:
    with replicas(options.backend, 1) as (_, files, _):
        start_s = seconds_until_shared(files, options)
        [before] = read(files)
        time.sleep(options.alone)
        [after] = read(files)
    cores = (after["CPU s"] - before["CPU s"]) / options.alone
    print_line(
        f"{'FAILED' if after['lost'] else 'PASSED'}: {before['keys']} keys were served {start_s:.1f} s after the "
        f"start. The process used {cores:.2f} cores and {after['MiB']} MiB, and lost {after['lost']} leases."
    )
    return not after["lost"]


def run(options: argparse.Namespace) -> bool:
    with replicas(options.backend, REPLICAS) as (address, files, process):
        start_s = seconds_until_shared(files, options)
        before = read(files)
        time.sleep(2 * RENEWED_LEASE_S)
        print_line(call_rate(before, read(files)))
        if options.keys > REPLICAS * options.max_keys:
            print_line(report_of_excess(address))
        process.kill()
        takeover_s = seconds_until_shared(files[:-1], options)
        counts = read(files)
    rows = [[str(number), *map(str, each.values())] for number, each in enumerate(counts, 1)]
    print_line("\n".join(columns(["replica", *counts[0]], rows)))
    steps = options.keys / REPLICAS / (REPLICAS - 1) / MOVES_PER_STEP
    limit_s = TAKEOVER_MAX_S + max(steps, start_s / (REPLICAS - 1))
    served = min(options.keys, REPLICAS * options.max_keys)
    passed = takeover_s <= limit_s and all(each["threads"] <= THREADS_MAX and not each["lost"] for each in counts)
    print_line(
        f"{'PASSED' if passed else 'FAILED'}: {served} of {options.keys} keys were "
        f"served {start_s:.1f} s after the start, and {sum(each['keys'] for each in counts[:-1])} were served "
        f"{takeover_s:.1f} s after replica {REPLICAS} was killed (limit: {limit_s:.1f} s)"
    )
    return passed


def main() -> None:
    parser = argument_parser("bench.keys", DESCRIPTION)
    parser.add_argument("--keys", type=int, default=10_000, help="number of keys (default 10,000)")
    parser.add_argument("--asyncio", action="store_true", help="use tenure.aio.Supervisor")
    parser.add_argument("--pause", type=float, default=1.0, help="seconds between two calls for a key (default 1)")
    parser.add_argument("--backend", choices=BACKENDS, default="raft", help="(default raft)")
    parser.add_argument("--max-keys", type=int, help="of each process (default: that of the backend)")
    parser.add_argument("--alone", type=float, metavar="SECONDS", help="run one process for this long, and kill none")
    parser.add_argument("--replica", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.max_keys = options.max_keys or BACKENDS[options.backend]
    if options.replica:
        address, file = options.replica
        replica(address, Tally(Path(file)), options)
    else:
        sys.exit(not (run_alone if options.alone else run)(options))


if __name__ == "__main__":
    main()
