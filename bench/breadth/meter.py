"""Starts a backend and a client's process, and reads what they use. It knows nothing about what a case does."""

from __future__ import annotations

import multiprocessing
import os
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from bench.build import compiled
from bench.peers import locks, servers
from bench.report import ROOT, cpu_s, memory_mib, process_tree

PATIENCE_S = 60.0
PATIENCE_PER_UNIT_S = 0.02
COUNTERS = struct.Struct("QQQ")
# These are divided by the number of units, unlike the memory at the end of a measurement.
COSTS = ("wall ms", "CPU ms", "server CPU ms", "sends", "syncs", "file kB", "WAL kB")
MEMORY = ("client MiB", "server MiB")
SERVERS: dict[str, Callable[[Path], AbstractContextManager[servers.Leader]]] = {
    **servers.SYSTEMS,
    "raft": servers.SYSTEMS["tenure"],
    # tenure refuses to submit runs to a Redis that keeps nothing on disk.
    "redis": partial(servers.redis, options=("--appendonly", "yes", "--appendfsync", "always")),
}


class Measured(NamedTuple):
    """The totals of one measurement. A figure that cannot be measured is missing."""

    name: str
    units: float
    unit: str
    figures: dict[str, float]

    def each(self, cost: str) -> float:
        return self.figures[cost] / self.units


class TrialFailed(Exception):
    """The client's process raised an exception or made no progress."""


@contextmanager
def counting() -> Iterator[Path]:
    """Load ``counts.c`` into every process that is started in this context, and yield the file of its counters."""
    with tempfile.TemporaryDirectory(prefix="tenure-bench-") as directory:
        library = shutil.copy(compiled("counts", "-shared", "-fPIC", "-ldl"), directory)
        counts = Path(directory, "counts")
        counts.write_bytes(bytes(COUNTERS.size))
        # PostgreSQL may run as another user.
        Path(directory).chmod(0o711)
        Path(library).chmod(0o755)
        counts.chmod(0o666)
        with patch.dict(os.environ, LD_PRELOAD=library, BENCH_COUNTS=str(counts)):
            yield counts


def total_cpu_ms(pid: int) -> float:
    """Return the CPU time of a process and of the children that it has waited for."""
    ticks = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[13:15]
    return 1000 * (cpu_s(pid) + sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"))


class Meter(NamedTuple):
    """Every descendant of this process, other than the client, counts as a server."""

    system: str
    client: int
    counts: Path
    database: Any

    def read(self) -> dict[str, float]:
        figures = self._read_processes()
        figures["syncs"], figures["sends"], written = COUNTERS.unpack(self.counts.read_bytes())
        figures["file kB"] = written / 1000
        if self.system == "etcd":
            # Go bypasses the C library.
            del figures["syncs"], figures["file kB"]
        if self.system in ("sqlite", "memory"):
            del figures["sends"], figures["server CPU ms"], figures["server MiB"]
        if self.database is not None:
            ((position,),) = self.database.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")
            figures["WAL kB"] = float(position) / 1000
        return figures

    def _read_processes(self) -> dict[str, float]:
        """Read again if a process has exited meanwhile, because its totals have then moved to its parent."""
        deadline = time.monotonic() + PATIENCE_S
        while True:
            others = [pid for pid in process_tree(os.getpid())[1:] if pid != self.client]
            try:
                server_ms = sum(map(total_cpu_ms, others))
                return {
                    "CPU ms": total_cpu_ms(self.client) + server_ms,
                    "server CPU ms": server_ms,
                    "client MiB": memory_mib(self.client),
                    "server MiB": sum(map(memory_mib, others)),
                }
            except (OSError, IndexError) as error:
                if time.monotonic() > deadline:
                    raise TrialFailed(f"cannot read the processes: {error}") from error


def follow(client: Connection, meter: Meter, patience_s: float) -> Iterator[Measured]:
    """Read the meter at both ends of each measurement, while the client waits, until the client exits."""
    before: dict[str, float] = {}
    began = 0.0
    with suppress(EOFError, ConnectionError):
        while client.poll(patience_s):
            if isinstance(message := client.recv(), str):
                raise TrialFailed(message)
            wall_ms = 1000 * (time.monotonic() - began)
            now = meter.read()
            if message is not None:
                name, units, unit, in_child = message
                used = {key: value if key in MEMORY else value - before[key] for key, value in now.items()}
                if in_child:
                    del used["client MiB"]
                yield Measured(name, units, unit, {"wall ms": wall_ms, **used})
            before, began = now, time.monotonic()
            client.send(None)
        raise TrialFailed(f"a part took more than {patience_s:.0f} s")


def start_backend(stack: ExitStack, system: str, directory: Path) -> str:
    if system in ("sqlite", "memory"):
        return f"sqlite:///{directory}/store.db" if system == "sqlite" else "local"
    leader = stack.enter_context(SERVERS[system](directory))
    return locks.url(system, leader())


def run_trial(function: str, backend: str, system: str, size: int, counts: Path) -> Iterator[Measured]:
    """Run a case on a new server. ``system`` differs from ``backend`` if a peer has a server of its own."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-bench-")))
        url, database = start_backend(stack, system, directory), None
        if system == "postgresql":
            import psycopg

            database = stack.enter_context(psycopg.connect(url, autocommit=True))
        ours, theirs = (stack.enter_context(end) for end in multiprocessing.Pipe())
        log = stack.enter_context((directory / "client.log").open("w+"))
        arguments = map(str, (function, backend, url, size, directory, theirs.fileno()))
        client = subprocess.Popen(
            [sys.executable, "-m", "bench.breadth.trial", *arguments],
            cwd=ROOT,
            env={**os.environ, "BENCH_COUNT_SENDS": "1", "PYTHONPATH": os.pathsep.join(sys.path)},
            stdout=log,
            stderr=log,
            pass_fds=[theirs.fileno()],
        )
        stack.callback(client.wait)
        stack.callback(client.kill)
        theirs.close()
        yield from follow(ours, Meter(system, client.pid, counts, database), PATIENCE_S + size * PATIENCE_PER_UNIT_S)
        if client.wait(PATIENCE_S):
            log.seek(0)
            raise TrialFailed(f"exit status {client.returncode}: {log.read()[-500:]}")
