"""Count what one ``tenure.Lock`` costs the client and each node of a Raft group with a secret and fsync.

    python -m bench.wakeups

A wake-up is a voluntary context switch, which includes a thread's waits for the disk and for the GIL. System calls are
counted in a second pass, because tracing changes the timing. This needs Linux, and strace with permission to attach.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import tenure
from bench.peers.locks import SECRET
from bench.report import columns
from tenure.testing import NodeGroup, eventually

LOCKS = 480
# Rarer calls come from timers, and not from locks.
SHOWN_CALLS_MIN = 0.2


def thread_figures(pid: int) -> Counter[str]:
    """Return the sums over the living threads of a process."""
    figures: Counter[str] = Counter()
    for task in Path(f"/proc/{pid}/task").iterdir():
        status = dict(line.split(":", 1) for line in (task / "status").read_text().splitlines())
        figures["wake-ups"] += int(status["voluntary_ctxt_switches"])
        figures["CPU ns"] += int((task / "schedstat").read_text().split()[0])
        figures["untraced"] += int(status["TracerPid"]) == 0
    return figures


@contextmanager
def traced(pid: int, log: Path) -> Iterator[None]:
    with subprocess.Popen(["strace", "-q", "-f", "-o", str(log), "-p", str(pid)]) as tracer:
        try:
            eventually(lambda: not thread_figures(pid)["untraced"], 10, "strace has attached")
            yield
        finally:
            tracer.send_signal(signal.SIGINT)


def measure(pids: dict[str, int], take_locks: Callable[[], object], directory: Path) -> Iterator[list[str]]:
    before = {role: thread_figures(pid) for role, pid in pids.items()}
    take_locks()
    costs = {role: thread_figures(pid) - before[role] for role, pid in pids.items()}
    with ExitStack() as stack:
        # This process is traced last, or its tracer would also follow the other tracers.
        for pid in reversed(pids.values()):
            stack.enter_context(traced(pid, directory / f"{pid}.trace"))
        take_locks()
    for role, pid in pids.items():
        calls = Counter(re.findall(r"^\d+ +(\w+)\(", (directory / f"{pid}.trace").read_text(), re.MULTILINE))
        shown = [f"{name} {n / LOCKS:.1f}" for name, n in calls.most_common() if n / LOCKS >= SHOWN_CALLS_MIN]
        figures = (costs[role]["wake-ups"], costs[role]["CPU ns"] / 1000, calls.total())
        yield [role, *(f"{figure / LOCKS:.1f}" for figure in figures), ", ".join(shown)]


def lock_in_threads(coordinator: tenure.Coordinator, pool: ThreadPoolExecutor, threads: int) -> None:
    started = threading.Barrier(threads)

    def take_locks(number: int) -> None:
        started.wait()
        for _ in range(LOCKS // threads):
            with tenure.Lock(coordinator, f"job-{number}"):
                pass

    list(pool.map(take_locks, range(threads)))


def main(directory: Path) -> None:
    (directory / "secret").write_text(SECRET)
    # Tracing slows the nodes down, which must not cause an election.
    options = ["--durability", "fsync", "--secret-file", str(directory / "secret"), "--election-timeout", "3"]
    with NodeGroup(directory, 3, options, secret=SECRET) as group:
        leader = group.leader()
        first, second = (node.pid for node in group.nodes if node is not leader)
        pids = {"client": os.getpid(), "Raft leader": leader.pid, "follower 1": first, "follower 2": second}
        for threads in (1, 16):
            with tenure.connect(leader.address, secret=SECRET) as coordinator, ThreadPoolExecutor(threads) as pool:
                take_locks = partial(lock_in_threads, coordinator, pool, threads)
                take_locks()
                rows = list(measure(pids, take_locks, directory))
            lines = columns([f"threads={threads}", "wake-ups", "CPU us", "system calls", ""], rows)
            sys.stdout.write("\n".join(lines) + "\n\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="tenure-bench-") as temporary:
        main(Path(temporary))
