"""Pauses and memory use of Raft nodes that are full of records, during a snapshot, a restart and a catch-up."""

from __future__ import annotations

import itertools
import re
import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path

import tenure
from bench.group import greet, read_frame
from bench.report import argument_parser, columns, print_line, surroundings
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import RECORDS_MAX_BYTES
from tenure.runtime.address import Address
from tenure.testing import NodeGroup, NodeProcess, eventually
from tests.cluster.faults.support_group import own_status

DESCRIPTION = """\
Fills three nodes with records, and overwrites the records until each node has saved a snapshot of all of them. Then a
follower restarts with its data, and again without it. Needs Linux, 4 GiB of memory and 4 GiB of temporary disk space.

A pause is the slowest reply to a ping, which a node answers from its event loop, so it includes the time that the node
waited for a core. The pause on CPU is the most CPU time that all threads of the node used during one ping.
"""
KEY = b"key/%08d"
IN_FLIGHT_BYTES = 128 << 10
WITHIN_S = 120.0
MIB = 1 << 20
LEADER_CHANGED = (Status.NOT_LEADER, Status.UNSURE, Status.STALE_EPOCH, Status.WRONG_EPOCH)


@contextmanager
def connected(node: str) -> Iterator[tuple[socket.socket, int]]:
    """Yield a connection to the node, and the node's epoch."""
    address = Address.parse(node)
    with socket.create_connection((address.host, address.port), WITHIN_S) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        welcome = greet(connection)
        assert welcome is not None
        yield connection, welcome.epoch


class Writer:
    """Writes the same records over and over, on a plain connection because that is much faster than the client."""

    def __init__(self, group: NodeGroup, records: int, record_bytes: int) -> None:
        self._group = group
        self._records = records
        self._value = bytes(record_bytes - len(KEY % 0))
        self._ids = itertools.count(1)
        self.written = 0

    def write_until(self, done: Callable[[], bool]) -> None:
        while not done():
            with connected(self._group.leader().address) as (connection, epoch), connection.makefile("rb") as replies:
                while not done() and self._write_some(connection, epoch, replies.read):
                    pass

    def _write_some(self, connection: socket.socket, epoch: int, read: Callable[[int], bytes]) -> bool:
        count = max(1, IN_FLIGHT_BYTES // len(self._value))
        requests = []
        for number in range(self.written, self.written + count):
            request, key = next(self._ids), KEY % (number % self._records)
            put = [int(Op.RECORD_PUT), request.to_bytes(16, "big"), key, self._value, b"", 0, None, None]
            requests.append(frame(pack([request, epoch, put])))
        connection.sendall(b"".join(requests))
        for _ in requests:
            while (reply := unpack(read(int.from_bytes(read(4), "big"))))[0] == 0:
                pass  # A push.
            if reply[1][0] != Status.OK:
                assert reply[1][0] in LEADER_CHANGED, f"a write failed: {reply}"
                return False
        self.written += count
        return True


def slowest_ping_ms(node: str, process: int, stop: Path) -> tuple[float, float]:
    """Ping a node until the file ``stop`` exists. Return the slowest reply, and the most CPU time that one took."""
    # This is how Linux encodes the id of another process's CPU clock.
    cpu_clock = (~process << 3) | 2
    ping, slowest, busiest = frame(pack([1, 0, [int(Op.PING)]])), 0.0, 0.0
    with connected(node) as (connection, _):
        while not stop.exists():
            begun, worked = time.perf_counter(), time.clock_gettime(cpu_clock)
            connection.sendall(ping)
            while unpack(read_frame(connection))[0] == 0:
                pass  # A push.
            busiest = max(busiest, time.clock_gettime(cpu_clock) - worked)
            slowest = max(slowest, time.perf_counter() - begun)
            time.sleep(0.002)
    return 1000 * slowest, 1000 * busiest


def memory_mib(node: NodeProcess, field: str) -> float:
    return int(Path(f"/proc/{node.pid}/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


def saved_full_snapshots(node: NodeProcess, size: int) -> int:
    return sum(int(found) >= size for found in re.findall(r"snapshot\.saved .*bytes=(\d+)", node.log()))


class Report:
    def __init__(self, pool: Executor, directory: Path, full_mib: float) -> None:
        self._pool = pool
        self._stop = directory / "stop"
        self._full_mib = full_mib
        self.rows: list[list[str]] = []

    def add(self, title: str, node: NodeProcess, took_s: float, pauses_ms: Sequence[float] = ()) -> None:
        peak = memory_mib(node, "VmHWM")
        pauses = [f"{each:.0f}" for each in pauses_ms] or ["", ""]
        self.rows.append([title, f"{took_s:.1f}", *pauses, f"{peak:.0f}", f"{peak / self._full_mib:.2f}"])

    @contextmanager
    def watching(self, title: str, nodes: dict[str, NodeProcess]) -> Iterator[None]:
        self._stop.unlink(missing_ok=True)
        for node in nodes.values():
            # Reset the peak memory.
            Path(f"/proc/{node.pid}/clear_refs").write_text("5")
        pings = [self._pool.submit(slowest_ping_ms, node.address, node.pid, self._stop) for node in nodes.values()]
        begun = time.perf_counter()
        try:
            yield
        finally:
            self._stop.touch()
        for (role, node), pauses in zip(nodes.items(), pings, strict=True):
            self.add(f"{title}, {role}", node, time.perf_counter() - begun, pauses.result())


def measure(group: NodeGroup, pool: Executor, directory: Path, records: int, record_bytes: int) -> None:
    size = records * record_bytes
    writer = Writer(group, records, record_bytes)
    writer.write_until(lambda: writer.written >= records)
    leader, (follower, other) = group.leader(), group.followers()
    full_mib = memory_mib(leader, "VmRSS")
    report, term = Report(pool, directory, full_mib), leader.status().term
    before = {node: saved_full_snapshots(node, size) for node in group.nodes}
    with report.watching("snapshot", {"leader": leader, "follower 1": follower, "follower 2": other}):
        writer.write_until(lambda: all(saved_full_snapshots(node, size) > count for node, count in before.items()))
    elections = [leader.status().term - term]

    leader, follower = group.leader(), group.followers()[0]
    written, term = leader.status().commit_index, leader.status().term

    def caught_up() -> bool:
        status = own_status(follower)
        return status is not None and status.applied_index >= written

    follower.kill()
    begun = time.perf_counter()
    follower.start()
    eventually(caught_up, WITHIN_S, "the follower has restarted")
    report.add("restart, follower", follower, time.perf_counter() - begun)

    follower.kill()
    shutil.rmtree(follower.data_dir)
    slowest_s = 0.0
    with tenure.connect(leader.address) as coordinator:

        def lock_and_check() -> bool:
            nonlocal slowest_s
            asked = time.perf_counter()
            lease = coordinator.acquire("meanwhile")
            slowest_s = max(slowest_s, time.perf_counter() - asked)
            assert lease is not None
            lease.release()
            return caught_up()

        with report.watching("catch-up", {"leader": leader}):
            follower.start()
            eventually(lambda: own_status(follower), WITHIN_S, "the follower has started")
            with report.watching("catch-up", {"follower": follower}):
                eventually(lock_and_check, WITHIN_S, "the follower has caught up")
    elections.append(leader.status().term - term)

    print_line(f"{records:,} records of {record_bytes} bytes; the full leader uses {full_mib:.0f} MiB")
    for line in columns(("", "seconds", "pause, ms", "on CPU, ms", "peak MiB", "peak / full"), report.rows):
        print_line(line)
    print_line(f"elections: {elections[0]} during the snapshots, {elections[1]} during the restart and the catch-up")
    print_line(f"slowest lock during the catch-up: {1000 * slowest_s:.0f} ms")


def main() -> None:
    parser = argument_parser("bench.snapshots", DESCRIPTION)
    parser.add_argument("--mib", type=int, default=RECORDS_MAX_BYTES // MIB, help="the total size of the records")
    parser.add_argument("--record-bytes", type=int, default=600, help="the size of a record's key and value")
    args = parser.parse_args()
    print_line(surroundings()["machine"])
    with (
        tempfile.TemporaryDirectory(prefix="tenure-bench-") as directory,
        NodeGroup(Path(directory), 3, ("--durability", "process", "--log-level", "info")) as group,
        ProcessPoolExecutor(3, get_context("spawn")) as pool,
    ):
        measure(group, pool, Path(directory), args.mib * MIB // args.record_bytes, args.record_bytes)


if __name__ == "__main__":
    main()
