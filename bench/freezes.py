"""Count the short leases that are lost when the Raft leader freezes, with standalone and with embedded nodes."""

from __future__ import annotations

import argparse
import contextlib
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import tenure
from bench.report import ROOT, argument_parser, columns, print_line, surroundings
from tenure.testing import NodeGroup, eventually, free_ports

DESCRIPTION = """\
Freezes the Raft leader of three nodes with default settings, and counts the leases that the other processes lose.

With standalone nodes, each lease belongs to a client of its own. With embedded nodes, each replica holds a third of the
leases, and those of the frozen one do not count.

Use an otherwise idle machine. The default run takes about five minutes, and fails if a lease is lost.
"""
LEASE_S = 4.0
FREEZE_S = 5.0
PATIENCE_S = 60.0


def hold(coordinators: list[tenure.Coordinator], prefix: str) -> None:
    """For each line of input, print how many leases have been lost, and replace those."""

    def acquire(number: int) -> tenure.Lease:
        # Spread the renewals, so that a freeze falls at every point between two of them.
        time.sleep(LEASE_S / 3 / len(coordinators))
        name = f"{prefix}/{number}"
        lease = coordinators[number].acquire(name, lease_time=LEASE_S, auto_extend=True, wait_time=PATIENCE_S)
        assert lease is not None
        return lease

    leases = [acquire(number) for number in range(len(coordinators))]
    for _ in sys.stdin:
        lost = [number for number, lease in enumerate(leases) if lease.lost.is_set()]
        for number in lost:
            leases[number].release()
            leases[number] = acquire(number)
        print_line(str(len(lost)))


class Holder:
    """A process that runs ``hold``."""

    def __init__(self, stack: contextlib.ExitStack, *arguments: str) -> None:
        command = [sys.executable, "-m", "bench.freezes", "--holder", *arguments]
        self.process = stack.enter_context(
            subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
            )
        )
        stack.callback(self.process.kill)

    def lost(self) -> int:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        print(file=self.process.stdin, flush=True)
        return int(self.process.stdout.readline())


def standalone(home: Path, leases: int, freezes: int) -> Iterator[int]:
    with NodeGroup(home, options=()) as group, contextlib.ExitStack() as stack:
        holder = Holder(stack, group.endpoints, str(leases))
        holder.lost()
        for _ in range(freezes):
            time.sleep(random.uniform(1, 2))
            leader = group.leader()
            leader.pause()
            time.sleep(FREEZE_S)
            leader.resume()
            yield holder.lost()


def embedded(home: Path, leases: int, freezes: int) -> Iterator[int]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    peers = ",".join(addresses)
    with contextlib.ExitStack() as stack:
        holders = {each: Holder(stack, peers, str(leases // 3), each, str(home / each)) for each in addresses}
        for holder in holders.values():
            holder.lost()
        observer = stack.enter_context(tenure.connect(peers))
        for _ in range(freezes):
            time.sleep(random.uniform(1, 2))
            eventually(lambda: observer.status().has_quorum, PATIENCE_S)
            frozen = holders[str(observer.status().leader)]
            frozen.process.send_signal(signal.SIGSTOP)
            time.sleep(FREEZE_S)
            frozen.process.send_signal(signal.SIGCONT)
            yield sum(holder.lost() for holder in holders.values() if holder is not frozen)
            frozen.lost()


def run_holder(peers: str, leases: str, listen: str = "", data_dir: str = "") -> None:
    if listen:
        hold([tenure.join(listen, peers, data_dir=data_dir)] * int(leases), listen)
    else:
        hold([tenure.connect(peers) for _ in range(int(leases))], "client")


def main() -> None:
    parser = argument_parser("bench.freezes", DESCRIPTION)
    parser.add_argument("--freezes", type=int, default=20, help="number of freezes for each row (default 20)")
    parser.add_argument("--leases", type=int, default=48, help=f"number of leases of {LEASE_S:g} s (default 48)")
    parser.add_argument("--holder", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.holder:
        run_holder(*options.holder)
        return
    if options.freezes < 1 or options.leases < 3:
        parser.error("--freezes must be at least 1, and --leases at least 3")
    about = surroundings()
    lost = {}
    for nodes in (standalone, embedded):
        with tempfile.TemporaryDirectory() as home:
            lost[nodes.__name__] = list(nodes(Path(home), options.leases, options.freezes))
    rows = [[name, str(len(counts)), str(sum(counts)), str(max(counts))] for name, counts in lost.items()]
    print_line("\n".join(columns(["nodes", "freezes", "lost leases", "most in one freeze"], rows)))
    print_line("\n".join(f"{name}: {text}" for name, text in about.items()))
    if any(map(any, lost.values())):
        raise SystemExit("python -m bench.freezes: a lease was lost")


if __name__ == "__main__":
    main()
