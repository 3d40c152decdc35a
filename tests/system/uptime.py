"""Keep one embedded Raft group at work for hours, and check that its processes do not grow."""

from __future__ import annotations

import itertools
import logging
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import tenure
from bench.report import ROOT, argument_parser, columns, print_line
from tenure.cli.child_process import free_ports
from tenure.jobs import Run
from tests.support import eventually
from tests.system.year.ledger import append

REPLICAS = 3
TENANTS = 12
SAMPLES = 24
RECORD_BYTES = 16 << 10
COMPACTIONS_MIN = 2
GROWTH_MAX = 1.15
PATIENCE_S = 60.0
KINDS = ("leader", "tenant", "schedule", "lock", "charged")

DESCRIPTION = f"""\
Three embedded replicas run a leader function, a supervisor of {TENANTS} tenants, a schedule and a job. Each also
takes a lock, rewrites a record of {RECORD_BYTES >> 10} KiB and submits a run once in every pause. There are no faults.

The run fails if a process exits, if any kind of work stands still between two samples, if a call has an older token
than one before it, if a run is lost or repeated, or if a replica compacts its log fewer than {COMPACTIONS_MIN} times.
It also fails if the peak of a replica's memory, files or threads in the last third of the run is more than {GROWTH_MAX}
times that of the middle third. Memory rises and falls with the log, so each third should include a compaction.

Requires Linux. With the default pause, the log is compacted about every 20 minutes.
"""


class Sample(NamedTuple):
    """What one replica uses."""

    memory_mib: int
    files: int
    threads: int


def replica(home: Path, number: int, pause_s: float) -> None:
    logging.basicConfig(
        level=logging.INFO, filename=home / f"log-{number}", format="%(asctime)s %(levelname)s %(message)s"
    )
    coordinator = tenure.join()
    ledger = home / "ledger"

    @tenure.leader(coordinator, "leader", pause=1)
    def lead() -> None:
        append(ledger, "leader", "-", tenure.assert_leader().token)

    def serve_tenant(tenant: int) -> None:
        append(ledger, "tenant", tenant, tenure.assert_leader().token)

    @tenure.scheduled(coordinator, "schedule", every=5)
    def tick(due: object) -> None:
        append(ledger, "schedule")

    # The short retention lets the number of stored runs level off.
    @tenure.job(coordinator, "order", retention=300 * pause_s)
    def order(run: Run) -> None:
        run.step("charge", lambda key: append(ledger, "charged", run.id), key_ttl=3600)

    def handle_requests() -> None:
        for count in itertools.takewhile(lambda _: not (home / "stop").exists(), itertools.count()):
            try:
                with tenure.Lock(coordinator, f"request-{number}-{count}"):
                    coordinator.records.put(f"state-{number}", os.urandom(RECORD_BYTES))
                append(ledger, "lock")
                order.submit(f"{number}-{count}")
                append(ledger, "submitted", f"{number}-{count}")
            except tenure.CoordinationError as error:
                logging.getLogger("uptime").warning("request.failed reason=%s", error)
            time.sleep(pause_s)

    threading.Thread(target=handle_requests, daemon=True).start()
    tenure.serve(coordinator, lead, tenure.Supervisor(coordinator, lambda: range(TENANTS), serve_tenant), tick, order)


def sample(pid: int) -> Sample:
    process = Path(f"/proc/{pid}")
    resident_kib = int((process / "status").read_text().partition("VmRSS:")[2].split()[0])
    return Sample(resident_kib >> 10, *(len(list((process / each).iterdir())) for each in ("fd", "task")))


def entries(home: Path) -> list[list[str]]:
    return [line.split() for line in (home / "ledger").read_text().splitlines()]


def unfinished(home: Path) -> set[str]:
    lines = entries(home)
    submitted, charged = ({line[1] for line in lines if line[0] == kind} for kind in ("submitted", "charged"))
    return submitted - charged


def check_work(lines: list[list[str]]) -> list[str]:
    failures = []
    newest: dict[tuple[str, str], int] = {}
    for kind, key, token in (line for line in lines if line[0] in ("leader", "tenant")):
        if int(token) < newest.setdefault((kind, key), 0):
            failures.append(f"{kind} {key} was called with the old token {token}")
        newest[kind, key] = max(newest[kind, key], int(token))
    charges = Counter(line[1] for line in lines if line[0] == "charged")
    return [*failures, *(f"the run {id} was charged {count} times" for id, count in charges.items() if count > 1)]


def check_replica(number: int, log: str, samples: list[Sample]) -> list[str]:
    counts = {event: log.count(f" {event} ") for event in ("raft.compacted", "raft.lead", "lease.lost", "WARNING")}
    print_line(f"replica {number} logged: " + ", ".join(f"{event} {count}" for event, count in counts.items()))
    failures = []
    if counts["raft.compacted"] < COMPACTIONS_MIN:
        failures.append(f"replica {number} compacted its log only {counts['raft.compacted']} times")
    third = len(samples) // 3
    for field in Sample._fields:
        values = [getattr(each, field) for each in samples]
        middle, last = max(values[third:-third]), max(values[-third:])
        if last > GROWTH_MAX * middle:
            failures.append(f"{field} of replica {number} grew from {middle} to {last}")
    return failures


def start(home: Path, stack: ExitStack, pause_s: float) -> list[subprocess.Popen[bytes]]:
    (home / "ledger").touch()
    (home / "secret").write_text(os.urandom(32).hex())
    nodes = [f"127.0.0.1:{port}" for port in free_ports(REPLICAS)]
    processes = []
    for number, node in enumerate(nodes):
        settings = {
            "TENURE_LISTEN": node,
            "TENURE_DISCOVER": ",".join(nodes),
            "TENURE_SECRET_FILE": str(home / "secret"),
            "TENURE_DATA_DIR": str(home / f"data-{number}"),
        }
        command = [sys.executable, "-m", "tests.system.uptime", f"--keep={home}", f"--replica={number}"]
        process = subprocess.Popen([*command, f"--pause={pause_s}"], cwd=ROOT, env={**os.environ, **settings})
        stack.enter_context(process)
        stack.callback(process.kill)
        processes.append(process)
    return processes


def run(home: Path, seconds: float, pause_s: float) -> list[str]:
    """Print the samples, and return what has failed."""
    failures = []
    history: list[list[Sample]] = []
    with ExitStack() as stack:
        processes = start(home, stack, pause_s)
        eventually(lambda: {line[0] for line in entries(home)}.issuperset(KINDS), PATIENCE_S, "all work has begun")
        for count in range(1, SAMPLES + 1):
            seen = len(entries(home))
            time.sleep(seconds / SAMPLES)
            if any(process.poll() is not None for process in processes):
                return ["a replica has exited"]
            idle = set(KINDS).difference(line[0] for line in entries(home)[seen:])
            failures += [f"no work of the kind {kind} before sample {count}" for kind in idle]
            history.append([sample(process.pid) for process in processes])
            print_line(f"sample {count} of {SAMPLES}: {[each.memory_mib for each in history[-1]]} MiB", sys.stderr)
        (home / "stop").touch()
        eventually(lambda: not unfinished(home), PATIENCE_S, "every submitted run is done")

    body = [
        [f"{count * seconds / SAMPLES / 60:.0f}", *(", ".join(map(str, each)) for each in zip(*samples, strict=True))]
        for count, samples in enumerate(history, 1)
    ]
    print_line("\n".join(columns(["Minute", "Memory (MiB)", "Files", "Threads"], body)))
    print_line(", ".join(f"{kind} {count}" for kind, count in Counter(line[0] for line in entries(home)).items()))
    for number in range(REPLICAS):
        failures += check_replica(number, (home / f"log-{number}").read_text(), [each[number] for each in history])
    return [*failures, *check_work(entries(home))]


def main() -> int:
    parser = argument_parser("tests.system.uptime", DESCRIPTION)
    parser.add_argument("--minutes", type=float, default=120, help="how long to run (default: %(default)s)")
    parser.add_argument("--pause", type=float, default=1, metavar="S", help="between requests (default: %(default)s)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new directory in which to keep the logs and data")
    parser.add_argument("--replica", type=int, help="run only this replica; the program uses this to start them")
    options = parser.parse_args()
    if options.replica is not None:
        replica(options.keep, options.replica, options.pause)
        return 0
    with tempfile.TemporaryDirectory(prefix="tenure-uptime-") as directory:
        home = (options.keep or Path(directory) / "run").resolve()
        home.mkdir(parents=True)
        failures = run(home, 60 * options.minutes, options.pause)
    print_line("\n".join(failures) or "passed")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
