"""Plays a script of the simulation ``elections`` on real processes and a real backend, with the same judge."""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import tenure
from bench.report import ROOT, argument_parser, print_line
from tenure import Supervisor
from tenure.testing import eventually
from tests.simulation.elections.checks import HEALTH_EVERY_S, Health, Judge
from tests.simulation.elections.incidents import healthy, with_outage
from tests.simulation.elections.script import KINDS, NAME, RESTART_S, SICK, Condition, Script, draw_script
from tests.simulation.elections.worker import Entry, Worker
from tests.simulation.violation import raise_violations
from tests.stores.support_servers import Postgres, Redis
from tests.support.required import library
from tests.system import preferred

DESCRIPTION = """\
Replicas of one to four workers raise, hang, block their event loop or crash, and are then repaired.
With --outage, the replicas are healthy, but the PostgreSQL server that their work uses fails for a minute.
The run fails if a lease has two holders, if work that a healthy replica could do is not done, or if health is wrong.
"""
BACKENDS = ("raft", "postgresql", "redis")
WORKERS_MAX = 6
CRASHED = 77
# What each outage of the application's database does to the work.
OUTAGES = {"stopped": Condition.RAISES, "locked": Condition.HANGS}
OUTAGE_S = 60.0


def outage_script(kind: str, outage: str) -> Script:
    if kind == "supervisor":
        # These tenants could use up PostgreSQL's 100 connections, if each hung call made room for another.
        service = replace(healthy(kind, (1, 1)), keys=200, concurrency=8, timeout_s=5, pause_s=10)
    else:
        service = replace(healthy(kind, (2, 1)), timeout_s=15)
    return with_outage(service, OUTAGES[outage], OUTAGE_S)


def sick_replica_script(kind: str, seed: int) -> Script:
    """Draw until the preferred replica falls sick next to a healthy one, because real time is expensive."""
    draw = random.Random(seed)
    while True:
        script = draw_script(kind, draw.getrandbits(32), changes=1, long_s=70)
        first, second, *_ = script.phases[1].conditions
        if script.has_timeout and first in SICK and second is Condition.HEALTHY and sum(script.workers) <= WORKERS_MAX:
            return script


def script_of(kind: str, seed: int, outage: str | None) -> Script:
    return outage_script(kind, outage) if outage else sick_replica_script(kind, seed)


class RealWorker(Worker):
    def __init__(self, script: Script, replica: int, address: str, home: Path) -> None:
        super().__init__(script, replica, tenure.connect(address, node_id=f"replica-{replica}:{os.getpid()}").aio)
        self._calls = os.open(home / "calls", os.O_WRONLY | os.O_APPEND)
        print_line("ready")
        self._began = float(sys.stdin.readline())

    def now(self) -> float:
        return time.monotonic() - self._began

    def record(self, entry: Entry) -> None:
        os.write(self._calls, f"{json.dumps(entry)}\n".encode())

    def block(self, seconds: float) -> None:
        time.sleep(seconds)

    def crash(self) -> None:
        os._exit(CRASHED)


class DatabaseWorker(RealWorker):
    """Its calls block in a real database, and fail only if that does."""

    def __init__(self, script: Script, replica: int, address: str, home: Path) -> None:
        self._psycopg = library("postgresql", "psycopg")
        self._url = (home / "database").read_text()
        super().__init__(script, replica, address, home)

    def _supervisor(self) -> Any:
        script = self.script
        return Supervisor(
            self.coordinator.blocking,
            lambda: script.keys_in(Condition.HEALTHY),
            self._insert,
            name=NAME,
            concurrency=script.concurrency,
            pause=script.pause_s,
            timeout=script.timeout_s,
        )

    async def _call(self, key: str, stop: Any = None) -> None:
        await asyncio.to_thread(self._insert, key)

    def _insert(self, key: str) -> None:
        lease = tenure.current_lease()
        self._note(lease, done=False)
        with self._psycopg.connect(self._url) as connection:
            connection.execute("INSERT INTO calls VALUES (%s)", [key])
        self._note(lease, done=True)


class Database:
    """The application's database, which is stopped or has its table locked while the script says so.

    Attributes:
        connections: the most connections that the work has had while the table was locked.
    """

    def __init__(self, server: Postgres) -> None:
        self.connections = 0
        self._server = server
        self._condition = Condition.HEALTHY
        self._outage = ExitStack()
        server.execute("CREATE TABLE calls (key text)")

    def follow(self, condition: Condition) -> None:
        server = self._server
        if condition is not self._condition:
            self._condition = condition
            self._outage.close()
            if condition is OUTAGES["stopped"]:
                server.stop()
                self._outage.callback(server.start)
            elif condition is OUTAGES["locked"]:
                self._outage.enter_context(server.psycopg.connect(server.url)).execute("LOCK TABLE calls")
        if condition is OUTAGES["locked"]:
            try:
                [(waiting,)] = server.execute("SELECT count(*) FROM pg_locks WHERE NOT granted")
            except server.psycopg.OperationalError as error:
                raise_violations([], [f"hung calls keep other clients out of the database: {error}"])
            self.connections = max(self.connections, waiting)


@contextmanager
def backend(name: str, home: Path) -> Iterator[str]:
    if name == "redis":
        with Redis().running() as server:
            yield server.url
    else:
        with preferred.backend(name, home) as address:
            yield address


def run(backend_name: str, kind: str, seed: int = 0, outage: str | None = None) -> Counter[str]:
    """Play one seed or one outage, and return how much was checked. Raises a Violation."""
    script = script_of(kind, seed, outage)
    judge = Judge(script)
    arguments = ["--kind", kind, *(["--outage", outage] if outage else ["--seed", str(seed)])]
    print_line(f"python -m tests.system.elections --backend {backend_name} {' '.join(arguments)}\n{script}")
    with tempfile.TemporaryDirectory() as home, backend(backend_name, Path(home)) as address, ExitStack() as stack:
        observer = stack.enter_context(tenure.connect(address))
        eventually(observer.ready, 120)
        calls = Path(home, "calls")
        calls.touch()
        database = None
        if outage:
            server = stack.enter_context(Postgres().running())
            Path(home, "database").write_text(server.url)
            database = Database(server)

        def spawn(replica: int) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "tests.system.elections", *arguments]
            command += ["--worker", str(replica), address, home]
            process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        # The script's time only begins when the interpreters have started.
        waiting = {spawn(replica): (at, replica) for at, replica in script.starts()}
        assert all(each.stdout and each.stdout.readline() for each in waiting)
        running: dict[subprocess.Popen[bytes], int] = {}
        began = time.monotonic()
        health_at = HEALTH_EVERY_S
        while not judge.is_over(now := time.monotonic() - began):
            if database:
                database.follow(script.phase_at(now).conditions[0])
            for process, (at, replica) in list(waiting.items()):
                if at <= now and script.phase_at(now).conditions[replica] is not Condition.ABSENT:
                    assert process.stdin is not None
                    process.stdin.write(f"{began}\n".encode())
                    running[process] = replica
                    del waiting[process]
            for process, replica in list(running.items()):
                assert process.poll() in (None, 0, CRASHED), "a worker has failed"
                if process.returncode == CRASHED:
                    waiting[spawn(replica)] = (now + RESTART_S, replica)
                    del running[process]
            if now >= health_at:
                health_at = now + HEALTH_EVERY_S
                judge.health.append(Health.of(now, observer.problems()))
                judge.entries = sorted(Entry(*json.loads(line)) for line in calls.read_text().split("\n")[:-1])
            time.sleep(0.25)
    counts = judge.verdict()
    print_line(f"Seconds after the repair: { {sign: round(each) for sign, each in judge.recovery_s().items()} }")
    if database and database.connections:
        counts["connections that waited for the table"] = database.connections
    return counts


def main() -> None:
    parser = argument_parser("tests.system.elections", DESCRIPTION)
    parser.add_argument("--backend", choices=BACKENDS, default="raft", help="(default raft)")
    parser.add_argument("--kind", choices=KINDS, default="supervisor", help="the work (default supervisor)")
    parser.add_argument("--seed", type=int, default=0, help="chooses the replicas and their fault (default 0)")
    parser.add_argument("--outage", choices=OUTAGES, help="stop the work's database, or lock its table")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        logging.disable()
        replica, address, home = options.worker
        script = script_of(options.kind, options.seed, options.outage)
        worker = DatabaseWorker if options.outage else RealWorker
        asyncio.run(worker(script, int(replica), address, Path(home)).run())
    else:
        print_line(f"PASSED: {dict(run(options.backend, options.kind, options.seed, options.outage))}")


if __name__ == "__main__":
    main()
