"""Check that the best of five ranked replicas lead, while they are killed, frozen and brought back."""

from __future__ import annotations

import argparse
import logging
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path

import tenure
from bench.report import ROOT, argument_parser, columns, print_line
from tenure.electors.leadership.backoff import FIRST_S, LONGEST_S
from tenure.electors.reports.status import read_elections
from tenure.runtime.steps import without_loop
from tenure.strategic import RankedStrategy
from tenure.testing import NodeGroup, eventually
from tests.stores.support_postgresql import DurablePostgres
from tests.system.year.ledger import Ledger, Term, append

DESCRIPTION = """\
Five replicas with ranks share the two slots of a leader function, with preemption. Each event
kills or freezes all workers of one replica, or brings one back. Then the preferred replica keeps crashing while it
waits. Finally, in elections of their own, it crashes or raises whenever it has taken over.

The run fails if a slot has two holders, if the best living replicas do not end up leading after an event, if crashes
while waiting cause a change of leader, or if a bad release does not interrupt the healthy leader ever more rarely and
get reported. It shows the gaps between two leaders of a slot.

Requires PostgreSQL. The default run takes about a quarter of an hour for each backend.
"""
NAME = "consumer"
RANKS = range(5)
SLOTS = 2
LEASE_S = 3.0
PREEMPT_AFTER_S = 1.0
TICK_S = 0.005
PATIENCE_S = 120.0
CRASHES = 6
# For each bad release, how many of the healthy leader's terms to wait for after its first.
TERMS = {"crashes": 3, "raises": 2}


def worker(address: str, file: Path, lease_s: float, rank: int, fault: str, host: str) -> None:
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s rank{rank}:%(process)d %(message)s")
    coordinator = tenure.connect(address, node_id=f"{host}:{os.getpid()}")

    @tenure.leader(
        coordinator,
        NAME,
        lease_time=lease_s,
        max_leaders=SLOTS,
        strategy=RankedStrategy(),
        rank=rank,
        preempt_after=PREEMPT_AFTER_S,
    )
    def work(stop: threading.Event) -> None:
        lease = tenure.assert_leader()
        # Read the clock first, so that a freeze cannot move the recorded time past the check.
        while (now := time.monotonic()) and work.is_leader:
            append(file, f"{rank}:{os.getpid()}", "held", NAME, lease.slot, lease.token, now)
            stop.wait(TICK_S)
            if fault == "raises":
                raise KeyError("url")
            if fault == "crashes":
                os._exit(1)

    if fault == "crashes while waiting":
        signal.setitimer(signal.ITIMER_REAL, PREEMPT_AFTER_S * 0.8)
    tenure.serve(work)


class Machines:
    """The five replicas, and what has been done to them.

    Attributes:
        harmed: the times at which each worker was killed or frozen.
    """

    def __init__(self, address: str, ledger: Ledger, lease_s: float, workers: int, stack: ExitStack) -> None:
        self.address = address
        self.workers = workers
        self.ledger = ledger
        self.log = ledger.file.with_name("log")
        self.harmed: dict[str, list[float]] = {}
        self.living: set[int] = set()
        self._command = [
            sys.executable,
            "-m",
            "tests.system.preferred",
            "--replica",
            address,
            str(ledger.file),
            str(lease_s),
        ]
        self._processes: dict[int, list[subprocess.Popen[bytes]]] = {}
        self._stack = stack
        # A killed replica comes back under another host name, like a pod of a Deployment.
        self._starts = dict.fromkeys(RANKS, 0)

    def spawn(self, rank: int, fault: str = "none") -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                [*self._command, str(rank), fault, f"rank{rank}-{self._starts[rank]}"], cwd=ROOT, stderr=log
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def bring_back(self, rank: int) -> None:
        if rank not in self._processes:
            self._starts[rank] += 1
            self._processes[rank] = [self.spawn(rank) for _ in range(self.workers)]
        for process in self._processes[rank]:
            process.send_signal(signal.SIGCONT)
        self.living.add(rank)

    def harm(self, rank: int, number: signal.Signals) -> None:
        for process in self._processes.pop(rank) if number == signal.SIGKILL else self._processes[rank]:
            self.harmed.setdefault(f"{rank}:{process.pid}", []).append(time.monotonic())
            process.send_signal(number)
        self.living.discard(rank)

    def violations(self) -> list[str]:
        return [f"{what}: {case}" for what, cases in self.ledger.read().harm((), ()).items() for case in cases]

    def terms(self) -> list[Term]:
        return [term for terms in self.ledger.read().terms.values() for term in terms.values()]

    def wait_for_the_best(self) -> None:
        since, best = time.monotonic(), sorted(self.living)[:SLOTS]

        def best_lead() -> bool:
            for rank, processes in self._processes.items():
                assert all(each.poll() is None for each in processes), f"a worker of rank {rank} has exited"
            recently = max(since, time.monotonic() - 0.1)
            return sorted(int(term.worker[0]) for term in self.terms() if term.last > recently) == best

        try:
            # A replica that has been frozen several times as leader backs off.
            eventually(best_lead, LONGEST_S + PATIENCE_S, f"the ranks {best} lead")
        except AssertionError:
            print_line("\n".join(self.log.read_text().splitlines()[-60:]), sys.stderr)
            raise

    def gaps(self) -> dict[str, list[float]]:
        """Return the seconds from a leader's orderly stop, or from its kill or freeze, to its successor's start."""
        found: dict[str, list[float]] = {"planned": [], "kill or freeze": []}
        for post in self.ledger.read().terms:
            for old, new in pairwise(self.ledger.succession(post)):
                harmed = [at for at in self.harmed.get(old.worker, ()) if old.first < at < min(new.first, old.last + 1)]
                found["kill or freeze" if harmed else "planned"].append(new.first - max([old.last, *harmed]))
        return found


def live_through(machines: Machines, events: int, rng: random.Random) -> None:
    for rank in reversed(RANKS):
        machines.bring_back(rank)
    machines.wait_for_the_best()
    for event in range(1, events + 1):
        living, absent = sorted(machines.living), sorted(set(RANKS) - machines.living)
        if absent and (len(living) == SLOTS + 1 or rng.random() < 0.5):
            machines.bring_back(rank := rng.choice(absent))
            what = "returns"
        else:
            # Leaders are the more interesting victims.
            rank, number = rng.choice(living + living[:SLOTS]), rng.choice([signal.SIGKILL, signal.SIGSTOP])
            machines.harm(rank, number)
            what = f"gets {number.name}"
        print_line(f"event {event} of {events}: rank {rank} {what}", sys.stderr)
        # Some events follow before the election has settled.
        if rng.random() < 0.7 or event == events:
            machines.wait_for_the_best()
        time.sleep(rng.uniform(0, LEASE_S / 2))


def changes_in_a_crash_loop(machines: Machines) -> int:
    if 0 not in machines.living:
        machines.bring_back(0)
    machines.harm(0, signal.SIGKILL)
    machines.wait_for_the_best()
    before = len(machines.terms())
    for _ in range(CRASHES):
        if (status := machines.spawn(0, "crashes while waiting").wait(PATIENCE_S)) != -signal.SIGALRM:
            raise SystemExit(f"the process in the crash loop exited with {status}")
    machines.wait_for_the_best()
    return len(machines.terms()) - before


@contextmanager
def backend(kind: str, home: Path) -> Iterator[str]:
    if kind == "raft":
        with NodeGroup(home) as group:
            yield group.endpoints
    else:
        with DurablePostgres().running() as server:
            yield server.new_database()


@contextmanager
def election(kind: str, lease_s: float, workers: int) -> Iterator[Machines]:
    with tempfile.TemporaryDirectory() as home, backend(kind, Path(home)) as address, ExitStack() as stack:
        yield Machines(address, Ledger(Path(home, "ledger")), lease_s, workers, stack)


def run_bad_release(kind: str, fault: str, workers: int) -> bool:
    """Restart the preferred workers a lease time after each crash, and time the terms of the healthy ones."""
    with election(kind, LEASE_S, workers) as machines, tenure.connect(machines.address) as observer:
        machines.bring_back(1)
        machines.bring_back(2)
        machines.wait_for_the_best()
        began = time.monotonic()
        preferred = [machines.spawn(0, fault) for _ in range(workers)]
        reported: set[str] = set()
        lengths: list[float] = []
        while len(lengths) < TERMS[fault] and time.monotonic() < began + 3 * PATIENCE_S:
            ended = [each for each in preferred if each.poll() is not None]
            time.sleep(LEASE_S)
            preferred = [machines.spawn(0, fault) if each in ended else each for each in preferred]
            reported.update(notice for each in without_loop(read_elections(observer)) for notice in each.notices)
            slots = [machines.ledger.succession(post)[:-1] for post in machines.ledger.read().terms]
            healthy = [[term for term in terms if term.first > began and term.worker[0] != "0"] for terms in slots]
            lengths = [term.last - term.first for term in max(healthy, key=len)]
        faults = machines.violations()
    # A term is longer than its backoff if the preferred workers are slow to return.
    # The first crash has none.
    rarer = len(lengths) >= TERMS[fault] and all(each > 0.8 * FIRST_S * 2**n for n, each in enumerate(lengths[-2:]))
    passed = rarer and bool(reported) and not faults
    summary = f"a healthy leader lasted {', '.join(f'{each:.0f}' for each in lengths)} s; {len(reported)} notices"
    print_line(
        "\n".join([*faults, f"{'PASSED' if passed else 'FAILED'}: the preferred replica {fault}, and {summary}"])
    )
    return passed


def run(kind: str, events: int, seed: int, lease_s: float = LEASE_S, workers: int = 1) -> bool:
    with election(kind, lease_s, workers) as machines:
        live_through(machines, events, random.Random(seed))
        changes = changes_in_a_crash_loop(machines)
        gaps = machines.gaps()
        faults = machines.violations()
    faults += [f"the crash loop caused {changes} changes of leader"] * bool(changes)
    rows = [
        [what, str(len(times)), f"{statistics.median(times):.3f} s", f"{max(times):.3f} s"]
        for what, times in gaps.items()
        if times
    ]
    print_line("\n".join(columns([f"{kind}, {lease_s:g} s lease", "changes", "median gap", "longest gap"], rows)))
    print_line("\n".join([*faults, f"{'FAILED' if faults else 'PASSED'}: {events} events with seed {seed}"]))
    return not faults


def main() -> None:
    parser = argument_parser("tests.system.preferred", DESCRIPTION)
    parser.add_argument("--backend", choices=("raft", "postgresql"), help="use only this backend")
    parser.add_argument("--events", type=int, default=100, help="number of kills, freezes and returns (default 100)")
    parser.add_argument("--workers", type=int, default=2, help="processes per replica (default 2)")
    parser.add_argument("--seed", type=int, default=1, help="chooses the events (default 1)")
    parser.add_argument("--replica", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.replica:
        address, file, lease_s, rank, fault, host = options.replica
        worker(address, Path(file), float(lease_s), int(rank), fault, host)
        return
    kinds = [options.backend] if options.backend else ["raft", "postgresql"]
    passed = [run(kind, options.events, options.seed, workers=options.workers) for kind in kinds if options.events]
    passed += [run_bad_release(kind, fault, options.workers) for kind in kinds for fault in TERMS]
    sys.exit(not all(passed))


if __name__ == "__main__":
    main()
