"""Run real workers and nodes under random faults: ``python -m tests.system.soak --minutes 10 --seed N``.

There are three workloads. Three workers share a mutex and keep checking their lease. Two increment a counter that
relies on the lease alone, which is allowed to lose increments. Two more increment a counter behind a fencing gate,
which must not lose any.

The seed determines the faults and their order. Their timing depends on the machine, so a seed does not reproduce a run.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import tenure
from tests.cluster.faults.support_event_log import merged
from tests.cluster.faults.support_fault_injector import FaultInjector
from tests.cluster.faults.support_group import LinkedGroup
from tests.cluster.faults.support_machine import SmallDisk, forget_faketime, wall_clock
from tests.cluster.faults.support_store import Store
from tests.cluster.faults.support_workers import WorkerProcess, event_logs, running_workers
from tests.simulation.history.checker import check
from tests.simulation.history.counter import lost_increments
from tests.simulation.history.recorder import Record, save
from tests.support import eventually

DISK_BYTES = 48 << 20
SERVED_WITHIN_S = 60.0
PROGRESS_EVERY_S = 10.0
# A soak of at least this length must inject every kind of fault.
COVERS_S = 600.0
NAMES = ("mutex", "plain", "fenced")


@dataclass
class SoakResult:
    """The result of a soak. It passed if ``violations`` is empty."""

    violations: list[str] = field(default_factory=list)
    history: list[Record] = field(default_factory=list)
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    unsupported: list[str] = field(default_factory=list)
    grants: int = 0
    lease_checks: int = 0
    increments: int = 0
    refused: int = 0
    lost: int = 0

    def lines(self) -> list[str]:
        """Return a human-readable report."""
        faults = [f"  {name}, {role}: {count}" for (name, role), count in sorted(self.counts.items())]
        found = [
            f"{sum(self.counts.values())} faults:",
            *faults,
            *(f"  unavailable on this machine: {reason}" for reason in self.unsupported),
            f"{len(self.history)} events, {self.grants} grants, {self.lease_checks} lease checks",
            f"counter with fencing: {self.increments} increments, {self.refused} writes rejected",
            f"counter without fencing: {self.lost} increments lost (allowed)",
        ]
        return [*found, *self.violations, f"result: {len(self.violations)} violations"]


def _log(text: str) -> None:
    sys.stderr.write(f"soak: {text}\n")
    sys.stderr.flush()


def _equip(injector: FaultInjector, directory: Path, stack: ExitStack, result: SoakResult) -> None:
    """Give each node a small disk and an adjustable wall clock, if this machine supports them."""
    disks = {}
    for node in injector.group.nodes:
        disk = SmallDisk(node.data_dir, DISK_BYTES)
        if not disk.mount():
            result.unsupported.append(f"disk full: {disk.why_not}")
            break
        stack.callback(disk.close)
        disks[node] = disk
    if len(disks) == len(injector.group.nodes):
        injector.disks = disks
        for node, disk in disks.items():
            node.prefix = disk.prefix
    clocks = []
    for number in range(len(injector.group.nodes)):
        clock = wall_clock(directory / f"clock-{number}")
        if isinstance(clock, str):
            result.unsupported.append(f"wall clocks set: {clock}")
            return
        clocks.append(clock)
    injector.clocks = clocks
    stack.callback(lambda: forget_faketime(*(node.pid for node in injector.group.nodes)))
    for node, clock in zip(injector.group.nodes, clocks, strict=True):
        node.environ.update(clock.environ)


def _workers(group: LinkedGroup, directory: Path, stores: dict[str, Store]) -> list[WorkerProcess]:
    workers = []
    for name, count in zip(NAMES, (3, 2, 2), strict=True):
        arguments = ["--connect", group.endpoints, "--name", name]
        store = stores.get(name)
        arguments += ["--work", "counter", "--store", str(store.port)] if store is not None else ["--work", "mutex"]
        workers += [WorkerProcess(f"{name}-{number}", directory, arguments) for number in range(count)]
    return workers


def _grants(member: WorkerProcess) -> int:
    return sum(event_log.read_text().count('"grants": [[') for event_log in member.event_logs)


def soak(directory: Path, seconds: float, seed: int) -> SoakResult:
    """Run the soak. Unexpected exits, hangs, starved workers and an invalid history all count as violations."""
    rng = random.Random(seed)
    result = SoakResult()
    with ExitStack() as stack:
        stores = {name: stack.enter_context(Store(name, fenced=name == "fenced").running()) for name in NAMES[1:]}
        group = LinkedGroup(directory)
        workers = _workers(group, directory, stores)
        injector = FaultInjector(group, workers, NAMES, rng)
        result.counts = injector.counts
        _equip(injector, directory, stack, result)
        for reason in result.unsupported:
            _log(f"unavailable on this machine: {reason}")
        stack.enter_context(group)
        try:
            with running_workers(workers, seed), tenure.connect(group.endpoints) as injector.asking:
                _wait_for_grants(workers)
                _run(injector, time.monotonic() + seconds)
                # After the faults, every worker must get the lease again and exit cleanly on SIGTERM.
                _wait_for_grants(workers)
                for member in workers:
                    member.end()
        except AssertionError as error:
            result.violations.append(f"{error}\n{group.logs()}")
    if not result.violations:
        result.violations += uncovered(injector, seconds)
    _evaluate(result, workers, stores)
    return result


def uncovered(injector: FaultInjector, seconds: float) -> list[str]:
    """Report missing faults. A long soak needs every fault in every role, and a short one at least one fault."""
    if seconds >= COVERS_S:
        return [f"never injected: {name}" for name in injector.missing()]
    return [] if injector.counts else ["no fault was injected"]


def _run(injector: FaultInjector, until: float) -> None:
    begun = reported_at = time.monotonic()
    while time.monotonic() < until:
        injector.one_round(until)
        if time.monotonic() - reported_at >= PROGRESS_EVERY_S:
            reported_at = time.monotonic()
            grants = sum(_grants(member) for member in injector.workers)
            _log(f"{reported_at - begun:.0f} s, {sum(injector.counts.values())} faults, {grants} grants")


def _wait_for_grants(workers: list[WorkerProcess]) -> None:
    before = {member: _grants(member) for member in workers}
    eventually(
        lambda: all(_grants(member) > before[member] for member in workers),
        SERVED_WITHIN_S,
        "every worker is served\n" + "\n".join(member.output() for member in workers),
    )


def _evaluate(result: SoakResult, workers: list[WorkerProcess], stores: dict[str, Store]) -> None:
    result.history = merged(event_logs(workers), stores["fenced"].events)
    result.violations += check(result.history)
    result.grants = sum(_grants(member) for member in workers)
    result.lease_checks = sum(event["kind"] == "check" for event in result.history)
    result.increments = sum(event["took"] for event in stores["fenced"].events)
    result.refused = len(stores["fenced"].events) - result.increments
    result.lost = len(lost_increments(stores["plain"].events))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.soak")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="seed for choosing faults (default: random)")
    parser.add_argument(
        "--history", type=Path, default=Path("soak-history.jsonl"), help="where to save the history of a failed run"
    )
    args = parser.parse_args()
    seed = random.SystemRandom().randrange(1 << 31) if args.seed is None else args.seed
    _log(f"seed {seed}, {args.minutes:g} minutes")
    with tempfile.TemporaryDirectory(prefix="tenure-soak-") as directory:
        result = soak(Path(directory), 60.0 * args.minutes, seed)
    sys.stdout.write("".join(f"{line}\n" for line in result.lines()))
    if not result.violations:
        return 0
    save(result.history, args.history)
    sys.stdout.write(
        f"history saved to {args.history}; to recheck it: python -m tests.simulation.history {args.history}\n"
    )
    return 1


if __name__ == "__main__":
    sys.exit(main())
