"""Check that the two best of five ranked processes lead, while they are killed, frozen and brought back."""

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
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path

import tenure
from bench.report import ROOT, argument_parser, columns, print_line
from bench.year.ledger import Ledger, Term, append
from tenure.strategic import RankedStrategy
from tenure.testing import NodeGroup, eventually
from tests.stores.support_postgresql import DurablePostgres

DESCRIPTION = """\
Five processes with ranks share the two slots of a latch, with preemption and without a witness. Each event kills or
freezes one of them, or brings one back. Finally, the preferred process is put into a crash loop.

The run fails if a slot has two holders, if the two best living processes do not end up leading after an event, or if
the crash loop causes a change of leader. It reports the gaps between two leaders of a slot.

Requires PostgreSQL. The default run takes about five minutes for each backend.
"""
NAME = "consumer"
RANKS = range(5)
SLOTS = 2
LEASE_S = 3.0
PREEMPT_AFTER_S = 1.0
TICK_S = 0.005
# This covers the longest backoff, which applies after several leaders have been killed right after their election.
PATIENCE_S = 120.0
CRASHES = 6


def replica(address: str, file: Path, lease_s: float, rank: int, crashes: bool) -> None:
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s rank{rank} %(message)s")
    options = tenure.ElectionOptions(lease_time=lease_s, max_leaders=SLOTS, node_id=f"rank{rank}")
    coordinator = tenure.connect(address)
    latch = tenure.LeaderLatch(
        coordinator, options, strategy=RankedStrategy(), rank=rank, preempt_after=PREEMPT_AFTER_S
    )

    def work() -> None:
        lease = tenure.assert_leader()
        # Read the clock first, so that a freeze cannot move the recorded time past the check.
        while (now := time.monotonic()) and latch.is_leader:
            append(file, f"{rank}:{os.getpid()}", "held", NAME, lease.slot, lease.token, now)
            time.sleep(TICK_S)

    if crashes:
        signal.setitimer(signal.ITIMER_REAL, PREEMPT_AFTER_S * 0.8)
    latch.run(NAME, work)


class Machines:
    """The five processes, and what has been done to them.

    Attributes:
        harmed: the times at which each worker was killed or frozen.
    """

    def __init__(self, address: str, ledger: Ledger, lease_s: float, stack: ExitStack) -> None:
        self.ledger = ledger
        self.log = ledger.file.with_name("log")
        self.harmed: dict[str, list[float]] = {}
        self.living: set[int] = set()
        self._command = [sys.executable, "-m", "bench.preferred", "--replica", address, str(ledger.file), str(lease_s)]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._stack = stack

    def spawn(self, rank: int, *more: str) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            environ = {**os.environ, "TENURE_WITNESS": "0"}
            process = subprocess.Popen([*self._command, str(rank), *more], cwd=ROOT, env=environ, stderr=log)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def bring_back(self, rank: int) -> None:
        if rank in self._processes:
            self._processes[rank].send_signal(signal.SIGCONT)
        else:
            self._processes[rank] = self.spawn(rank)
        self.living.add(rank)

    def harm(self, rank: int, number: signal.Signals) -> None:
        process = self._processes.pop(rank) if number == signal.SIGKILL else self._processes[rank]
        self.harmed.setdefault(f"{rank}:{process.pid}", []).append(time.monotonic())
        process.send_signal(number)
        self.living.discard(rank)

    def terms(self) -> list[Term]:
        return [term for terms in self.ledger.read().terms.values() for term in terms.values()]

    def wait_for_the_best(self) -> None:
        since, best = time.monotonic(), sorted(self.living)[:SLOTS]

        def best_lead() -> bool:
            for rank, process in self._processes.items():
                assert process.poll() is None, f"rank {rank} exited with {process.returncode}"
            recently = max(since, time.monotonic() - 0.1)
            return sorted(int(term.worker[0]) for term in self.terms() if term.last > recently) == best

        try:
            eventually(best_lead, PATIENCE_S, f"the ranks {best} lead")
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
        if (status := machines.spawn(0, "crash").wait(PATIENCE_S)) != -signal.SIGALRM:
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


def run(kind: str, events: int, seed: int, lease_s: float = LEASE_S) -> bool:
    with tempfile.TemporaryDirectory() as home, backend(kind, Path(home)) as address, ExitStack() as stack:
        machines = Machines(address, Ledger(Path(home, "ledger")), lease_s, stack)
        live_through(machines, events, random.Random(seed))
        changes, gaps = changes_in_a_crash_loop(machines), machines.gaps()
        faults = [f"{what}: {case}" for what, cases in machines.ledger.harm((), ()).items() for case in cases]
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
    parser = argument_parser("bench.preferred", DESCRIPTION)
    parser.add_argument("--backend", choices=("raft", "postgresql"), help="use only this backend")
    parser.add_argument("--events", type=int, default=100, help="number of kills, freezes and returns (default 100)")
    parser.add_argument("--seed", type=int, default=1, help="chooses the events (default 1)")
    parser.add_argument("--replica", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.replica:
        address, file, lease_s, rank, *crashes = options.replica
        replica(address, Path(file), float(lease_s), int(rank), bool(crashes))
        return
    kinds = [options.backend] if options.backend else ["raft", "postgresql"]
    passed = [run(kind, options.events, options.seed) for kind in kinds]
    sys.exit(not all(passed))


if __name__ == "__main__":
    main()
