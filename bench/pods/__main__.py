"""Measure what the election timeout buys in small and busy containers, and what it costs at a failover."""

from __future__ import annotations

import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import median
from typing import NamedTuple

from bench.peers.page import environment, rows
from bench.pods.containers import REPLICAS, Group, container, create_image, docker, running_group
from bench.pods.loads import IDLE, IDLE_LEASES_S, LOAD_FILE, LOADS
from bench.report import argument_parser, print_line, surroundings

SHORT_TIMEOUT_S = 0.3
TIMEOUTS = {"default": None, f"{SHORT_TIMEOUT_S:g} s": SHORT_TIMEOUT_S}
RECOVERY_MAX_S = 30.0
FREEZE_AFTER_S = 5.0
# For each fault, the commands of Docker that begin and end it.
FAULTS = {"killed": ("kill", "start"), "frozen": ("pause", "unpause")}
FAILOVER = "failover"
NEIGHBOR = ["/bin/sh", "-c", "for n in $(seq $((2 * $(nproc)))); do while :; do :; done & done; wait"]

DESCRIPTION = f"""\
Runs two Raft groups of three embedded replicas side by side in containers: one with the default election timeout, and
one with {SHORT_TIMEOUT_S:g} s. Each replica holds a lease of 10 s, and takes a lock twice a second.

Each load limits the containers' CPU, and runs an application beside the nodes. The part "{FAILOVER}" has no load. It
kills or freezes the Raft leader, and measures how long the other replicas wait and which of their leases survive.

Requires Docker on an otherwise idle Linux machine. The default run takes about 45 minutes. It fails if a group with the
default timeout loses a lease that it should keep, or does not work within {RECOVERY_MAX_S:g} s after a load has ended.
It also fails if that group has lost a lease, and `tenure doctor` does not advise node_process=True under the load.
"""
EPILOG = "loads:\n" + "\n".join(f"  {name:10}{load.description}" for name, load in LOADS.items())


class Outcome(NamedTuple):
    """What one group did under a load.

    Attributes:
        recovery_s: the time from the load's end until all replicas worked.
        advice: what ``tenure doctor`` printed at the end of the load, if a lease had been lost.
    """

    elections: int
    lost_leases: int
    locks_s: list[float]
    recovery_s: float
    advice: str

    def cells(self) -> list[str]:
        waits = [f"{each(self.locks_s):.2f} s" if self.locks_s else "" for each in (median, max)]
        return [str(self.elections), str(self.lost_leases), str(len(self.locks_s)), *waits, f"{self.recovery_s:.0f} s"]


def lock_times(group: Group, since: float, replicas: list[int]) -> list[float]:
    return [float(each.fields["took_s"]) for each in group.events("pod.locked", since, replicas)]


def under_load(group: Group, name: str, seconds: float) -> Outcome:
    docker("update", LOADS[name].limit, *group.containers)
    began = time.time()
    (group.home / LOAD_FILE).touch()
    if LOADS[name].freeze_s:
        time.sleep(FREEZE_AFTER_S)
        leader = group.containers[group.raft_leader()]
        docker("pause", leader)
        time.sleep(LOADS[name].freeze_s)
        docker("unpause", leader)
    time.sleep(max(0.0, began + seconds - time.time()))
    locks_s = lock_times(group, began, list(REPLICAS))
    advice = group.doctor() if group.events("lease.lost", began) else ""
    (group.home / LOAD_FILE).unlink()
    recovery_s = group.wait_until_it_works()
    elections, lost_leases = (len(group.events(event, began)) for event in ("raft.lead", "lease.lost"))
    return Outcome(elections, lost_leases, locks_s, recovery_s, advice)


def measure_load(name: str, seconds: float) -> dict[str, Outcome]:
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        groups = [stack.enter_context(running_group(name, timeout)) for timeout in TIMEOUTS.values()]
        if LOADS[name].has_neighbor:
            stack.enter_context(container(NEIGHBOR, ["--cpu-shares=2048"]))
        return dict(zip(TIMEOUTS, pool.map(lambda group: under_load(group, name, seconds), groups), strict=True))


def fail_over(group: Group, fault: str, times: int) -> list[str]:
    """Take the Raft leader away several times, and return the cells that say what the other replicas noticed."""
    begin, end = FAULTS[fault]
    waits_s = []
    longest_lost_s = 0
    for _ in range(times):
        # Let the fault fall at any point between two renewals.
        time.sleep(random.uniform(0, max(IDLE_LEASES_S) / 3))
        victim = group.raft_leader()
        others = [each for each in REPLICAS if each != victim]
        began = time.time()
        docker(begin, group.containers[victim])
        while not group.events("raft.lead", began, others):
            group.wait_until_it_works(others)
        group.wait_until_it_works(others)
        waits_s.append(max(lock_times(group, began, others)))
        lost_s = [int(each.fields["lease_time"]) for each in group.events("lease.lost", began, others)]
        longest_lost_s = max([longest_lost_s, *lost_s])
        docker(end, group.containers[victim])
        group.wait_until_it_works()
        # A call that was in progress during a freeze shows nothing about the leases that are held now.
        group.wait_until_it_works()
    safe = next((f"{each} s" for each in IDLE_LEASES_S if each > longest_lost_s), f"over {longest_lost_s} s")
    return [f"{median(waits_s):.1f} s ({min(waits_s):.1f} to {max(waits_s):.1f})", safe]


def failover_table(times: int) -> str:
    cases = [(fault, timeout) for fault in FAULTS for timeout in TIMEOUTS]
    with ExitStack() as stack, ThreadPoolExecutor(len(cases)) as pool:
        groups = [stack.enter_context(running_group(IDLE, TIMEOUTS[timeout])) for _, timeout in cases]
        found = pool.map(lambda group, case: [*case, *fail_over(group, case[0], times)], groups, cases)
        return rows(["The Raft leader is", "Election timeout", "Longest wait", "Shortest lease that survived"], found)


def run(parts: list[str], seconds: float, failovers: int) -> list[str]:
    """Print the tables, and return what has failed."""
    about = surroundings()
    create_image()
    body = []
    failures = []
    for name in [each for each in parts if each in LOADS]:
        print_line(f"{name}, for {seconds:g} s: {LOADS[name].description}", sys.stderr)
        outcomes = measure_load(name, seconds)
        for timeout, outcome in outcomes.items():
            body.append([f"`{name}`", timeout, *outcome.cells()])
            print_line("  " + ", ".join(body[-1]), sys.stderr)
        if outcomes["default"].lost_leases and not LOADS[name].may_lose:
            failures.append(f"a lease was lost under the load {name}")
        if (advice := outcomes["default"].advice) and "node_process=True" not in advice:
            failures.append(f"under the load {name}, tenure doctor only said: {advice}")
        if outcomes["default"].recovery_s > RECOVERY_MAX_S:
            failures.append(f"the group did not work within {RECOVERY_MAX_S:g} s after the load {name}")
    if body:
        head = ["Load", "Election timeout", "Elections", "Lost leases", "Locks", "Median", "Slowest", "Recovery"]
        print_line(rows(head, body) + "\n")
    if FAILOVER in parts:
        print_line(f"{FAILOVER}, {failovers} times", sys.stderr)
        print_line(failover_table(failovers) + "\n")
    print_line(environment(about))
    return failures


def main() -> None:
    parser = argument_parser("bench.pods", DESCRIPTION, EPILOG)
    parts = [*LOADS, FAILOVER]
    parser.add_argument("--only", nargs="+", choices=parts, default=parts, help="run only these parts")
    parser.add_argument("--seconds", type=float, default=300, help="duration of each load (default %(default)s)")
    parser.add_argument("--failovers", type=int, default=20, help="number of each fault (default %(default)s)")
    options = parser.parse_args()
    if options.seconds <= 0 or options.failovers < 1:
        parser.error("--seconds and --failovers must be greater than 0")
    try:
        failures = run(options.only, options.seconds, options.failovers)
    except RuntimeError as reason:
        failures = [str(reason)]
    if failures:
        raise SystemExit("python -m bench.pods: " + "; ".join(failures))


if __name__ == "__main__":
    main()
