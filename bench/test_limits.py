"""Failover time, latency and memory use with millions of leases, and the throughput of a single embedded node.

These benchmarks need Linux. They print their results and only fail on incorrect behavior.
"""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import islice
from multiprocessing import get_context
from pathlib import Path
from statistics import median

import pytest

import tenure
from bench.build import run_load
from bench.group import greet, read_frame, running_echo, running_group
from bench.peers.users import in_threads
from bench.report import columns
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.runtime.io_thread import IoThread
from tenure.testing import NodeGroup, eventually, free_ports

Show = Callable[[str, list[str]], None]

KILLS = 21
ROUNDS = 5
MILLIONS = 5
WATCH_S = 40.0
WATCHES_MAX = 5

pytestmark = pytest.mark.timeout(180)


def test_killed_raft_leader(tmp_path: Path, show: Show) -> None:
    group = NodeGroup(tmp_path)
    took_ms, rng = [], random.Random(1)
    with group, tenure.connect(group.endpoints) as coordinator:
        for _ in range(KILLS):
            eventually(lambda: all(member.connected for member in coordinator.members.list()))
            leader = group.leader()
            # A node does not vote just after it starts. The random wait also varies the time since the last heartbeat.
            time.sleep(rng.uniform(0.5, 0.8))
            killed_at = time.perf_counter()
            leader.kill()
            lease = coordinator.acquire("job")
            took_ms.append(1000 * (time.perf_counter() - killed_at))
            assert lease is not None
            lease.release()
            group.start()
    show(
        "from kill -9 of an idle Raft leader to the next grant, with an election timeout of 0.3 s",
        [f"p50 {median(took_ms):.0f} ms, max {max(took_ms):.0f} ms"],
    )


def test_group_of_one(tmp_path: Path, show: Show) -> None:
    with tenure.join(
        f"127.0.0.1:{free_ports(1)[0]}", single=True, data_dir=str(tmp_path), durability="process"
    ) as coordinator:

        def pair(caller: int) -> int:
            lease = coordinator.acquire(f"job-{caller}")
            return lease is not None and lease.release()

        io = IoThread("tenure-io", RealEnv)

        def two_thread_switches(caller: int) -> int:
            """A baseline that only makes the two round trips to the I/O thread that a lease needs."""
            done = threading.Lock()
            done.acquire()
            for _ in range(2):
                io.call(done.release)
                done.acquire()
            return 1

        rows = []
        for threads in (1, 16):
            rounds = [
                [2 * in_threads(run, threads, 1.0)["per_s"] for run in (pair, two_thread_switches)]
                for _ in range(ROUNDS)
            ]
            rates = [f"{median(each):,.0f}" for each in zip(*rounds, strict=True)]
            rows.append([str(threads), *rates, f"{median(ours / bare for ours, bare in rounds):.2f}"])
        io.stop()
    show("an embedded group of one", columns(("threads", "op/s", "bare hand-overs/s", "ratio"), rows))


def worked_s(process: int) -> float:
    """Return the CPU time of a process's main thread, which the kernel updates at each scheduler tick."""
    return int(Path(f"/proc/{process}/schedstat").read_text().split()[0]) / 1e9


def pings_ms(address: str, clock: Callable[[], float] = time.perf_counter, *, node: bool) -> list[float]:
    """Return the latency of each ping. A node replies to pings directly from its event loop."""
    host, port = address.split(":")
    ping, took_ms, until = frame(pack([1, 0, [int(Op.PING)]])), [], time.perf_counter() + WATCH_S
    with socket.create_connection((host, int(port)), WATCH_S) as connection:
        if node:
            greet(connection)
        while time.perf_counter() < until:
            begun = clock()
            connection.sendall(ping)
            while unpack(read_frame(connection))[0] == 0:
                pass  # A push.
            took_ms.append(1000 * (clock() - begun))
            time.sleep(0.001)
    return took_ms


def resident_bytes(process: int, field: str = "VmRSS") -> int:
    return 1024 * int(Path(f"/proc/{process}/status").read_text().partition(f"{field}:")[2].split()[0])


@pytest.mark.timeout(360)
def test_five_million_leases(show: Show) -> None:
    with running_echo() as (echo, _), running_group() as group, tenure.connect(group.endpoints) as coordinator:
        leader, term = group.leader(), coordinator.status().term
        process = group.pids[leader]
        empty, held, memory = resident_bytes(process), 0, []

        def note_memory(when: str) -> None:
            memory.append(
                [when, *(f"{(resident_bytes(process, field) - empty) / held:.0f}" for field in ("VmRSS", "VmHWM"))]
            )

        for _ in range(MILLIONS):
            held += run_load(leader, 16, 625, [("acquire", 60_000)], warmup_ms=0, options=["--held-max", "1000000"])[
                0
            ].held
            note_memory(f"{held:,} leases")
        log, listing, listed, snapshots = group.log(leader), coordinator.leases(), 0, 0
        renewals: list[float] = []
        watchers = {
            "Raft leader": partial(pings_ms, leader, node=True),
            "leader's CPU time during a ping": partial(pings_ms, leader, partial(worked_s, process), node=True),
            "idle echo": partial(pings_ms, echo, node=False),
        }
        took_ms: dict[str, list[float]] = {name: [] for name in watchers}
        with ProcessPoolExecutor(4, get_context("spawn")) as pool:
            # A snapshot is due when the log has grown enough. How long that takes depends on the machine.
            while not (snapshots and listed):
                assert len(renewals) < WATCHES_MAX, f"{snapshots} snapshots, {listed} leases listed"
                load = pool.submit(run_load, leader, 1, 512, [("acquire", 100), ("renew", int(1000 * WATCH_S))])
                pings = {name: pool.submit(watcher) for name, watcher in watchers.items()}
                while not load.done() and (count := len(list(islice(listing, 1000)))):
                    listed += count
                renewals.append(load.result()[1].ops_per_s)
                took_ms = {name: sorted(took_ms[name] + each.result()) for name, each in pings.items()}
                snapshots = group.log(leader).removeprefix(log).count("snapshot.saved")
        note_memory("after the load")
        assert coordinator.status().term == term
    show("bytes of Raft leader memory per lease", columns(("", "current", "peak"), memory))
    rows = [
        [name, *(f"{each[int(at * (len(each) - 1))]:.1f}" for at in (0.5, 0.99, 0.999, 1))]
        for name, each in took_ms.items()
    ]
    show(
        f"pings during {median(renewals):,.0f} renewals per second, {snapshots} snapshots "
        f"and a listing of {listed:,} leases",
        columns(("ms", "p50", "p99", "p99.9", "max"), rows),
    )
