"""Starts the workers, and does them harm. Faults are due at numbers of charges, so a slow machine gets as many as a fast one."""

from __future__ import annotations

import argparse
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psycopg

import tenure
from bench.billing.service import Payments
from bench.report import ROOT
from tenure.testing import NodeGroup

WORKERS = 3
TENANTS = 24
# So many tenants are billed at a time.
ABREAST = 6
# These come besides the others, and leave before all their customers are billed.
LEAVING = (101, 102)
# Each fault comes within this share of the charges, so that it meets work.
FAULTS_UNTIL = 0.85
# A worker counts as working if it has called this recently.
WORKING_S = 0.3
# Returns False if it must be tried again.
Event = Callable[[], bool]


class Director:
    """One run. ``happened`` counts the faults that took place."""

    def __init__(
        self, options: argparse.Namespace, service: Payments, database: psycopg.Connection[Any], group: NodeGroup | None, log: Path
    ) -> None:
        self.options, self.service, self.database, self.group, self.log = options, service, database, group, log
        self.happened: Counter[str] = Counter()
        self.coordinator = tenure.connect(options.connect)
        self._chance = random.Random(options.seed)
        self._releases = [1] * WORKERS
        self._workers = [self._start(1) for _ in range(WORKERS)]
        # By process: until when it is frozen or cut off. A process that got TERM is left alone for good.
        self._spared: dict[int, float] = {}
        self._timers: list[tuple[float, Callable[[], object]]] = []
        self._events = sorted(self._plan(), key=lambda event: event[0])

    def _plan(self) -> list[tuple[float, Event]]:
        options, size = self.options, self.options.items / TENANTS
        events: list[tuple[float, Event]] = []
        for tenant in range(TENANTS):
            ids = range(options.items * tenant // TENANTS + 1, options.items * (tenant + 1) // TENANTS + 1)
            events.append((max(0, tenant - ABREAST + 1) * size * FAULTS_UNTIL, partial(self._come, tenant, ids)))
        for number, tenant in enumerate(LEAVING, 1):
            ids, at = range(number * options.items + 1, (number + 1) * options.items), number * options.items / 4
            events += [(at, partial(self._come, tenant, ids)), (at, partial(self._leave, tenant))]
        for place in range(WORKERS):
            events.append(((0.25 + place / 20) * options.items, partial(self._deploy, place, 2)))
            events.append(((0.6 + place / 20) * options.items, partial(self._deploy, place, 1)))
        # Together with the last deployment: without it, nobody may be charged any more.
        events.append((events[-1][0], self._hand_back))
        faults = [self._kill] * options.kills + [self._freeze] * options.freezes + [self._cut_off] * options.cuts
        faults += [self._kill_node] * (options.node_kills if self.group else 0)
        return events + [(self._chance.uniform(0.02, FAULTS_UNTIL) * options.items, fault) for fault in faults]

    def _start(self, release: int) -> subprocess.Popen[bytes]:
        options = self.options
        arguments = [options.database, self.service.server_port, release, 0 if options.no_keys else 24 * 3600, options.lease]
        with self.log.open("a") as log:
            return subprocess.Popen(
                [sys.executable, "-m", "bench.billing.worker", *map(str, arguments)],
                cwd=ROOT, env=os.environ | {"TENURE_CONNECT": options.connect}, stdout=log, stderr=log,
            )  # fmt: skip

    def step(self) -> None:
        """Do what is due, and replace the workers that have ended."""
        now, charged = time.monotonic(), len(self.service.charges)
        for timer in [timer for timer in self._timers if timer[0] <= now]:
            self._timers.remove(timer)
            timer[1]()
        for place, worker in enumerate(self._workers):
            if worker.poll() is not None:
                if worker.pid not in self._spared:
                    raise SystemExit(f"a worker ended by itself with status {worker.returncode}:\n{self.log.read_text()[-3000:]}")
                self._workers[place] = self._start(self._releases[place])
        self._events = [(at, event) for at, event in self._events if at > charged or not event()]

    def listed(self) -> set[int] | None:
        """The customers in doubt, once nothing else is left to do. Until then None."""
        jobs = self.coordinator.jobs
        with suppress(tenure.Unavailable):
            for run in jobs.runs("billing", state="failed"):
                raise SystemExit(f"\nrun {run.id} has failed: {run.error}")
            if not self._timers and {run.id for run in jobs.runs("billing", state="done")} >= set(map(str, (*range(TENANTS), *LEAVING))):
                left = list(jobs.runs("billing"))
                if all(run.state == "in_doubt" for run in left):
                    return {int(run.id.partition(":")[2]) for run in left}
        return None

    def close(self) -> None:
        for worker in self._workers:
            worker.kill()
            worker.wait()
        self.coordinator.close()

    def _come(self, tenant: int, ids: range) -> bool:
        self.database.execute("INSERT INTO customers SELECT generate_series(%s::int, %s::int), %s", (ids.start, ids.stop - 1, tenant))
        self.database.execute("INSERT INTO tenants VALUES (%s)", (tenant,))
        return True

    def _leave(self, tenant: int) -> bool:
        if tenant not in self.service.last_caller:
            return False
        self.database.execute("UPDATE customers SET gone = true WHERE tenant = %s", (tenant,))
        self.happened["tenants that left"] += 1
        return True

    def _strike(self, fault: str, number: int, spared_s: float) -> subprocess.Popen[bytes] | None:
        """Send a signal to a worker that is working. None: there is none at present."""
        now, called_at = time.monotonic(), self.service.called_at
        working = [each for each in self._workers if now - called_at.get(each.pid, 0) < WORKING_S and self._spared.get(each.pid, 0) < now]
        if not working:
            return None
        victim = self._chance.choice(working)
        victim.send_signal(number)
        self._spared[victim.pid] = now + spared_s
        self.happened[fault] += 1
        return victim

    def _kill(self) -> bool:
        if victim := self._strike("kills", signal.SIGKILL, float("inf")):
            self.service.killed_at[victim.pid] = time.monotonic()
        return victim is not None

    def _freeze(self) -> bool:
        seconds = self.options.lease * self._chance.uniform(1.2, 2)
        if victim := self._strike("freezes", signal.SIGSTOP, seconds):
            self._timers.append((time.monotonic() + seconds, partial(victim.send_signal, signal.SIGCONT)))
        return victim is not None

    def _cut_off(self) -> bool:
        return self._strike("cut-offs", signal.SIGUSR1, 2 * self.options.lease) is not None

    def _kill_node(self) -> bool:
        assert self.group is not None
        if not all(node.alive for node in self.group.nodes):
            return False
        leader = self.group.leader()
        leader.kill()
        self._timers.append((time.monotonic() + 1, leader.start))
        self.happened["killed raft leaders"] += 1
        return True

    def _deploy(self, place: int, release: int) -> bool:
        self._releases[place] = release
        self._workers[place].terminate()
        self._spared[self._workers[place].pid] = float("inf")
        self.happened["deployments"] += 1
        return True

    def _hand_back(self) -> bool:
        """What an operator does after the rollback: give the runs of release 2 to release 1."""
        if any(self._spared.get(worker.pid) == float("inf") for worker in self._workers):
            return False
        # These runs have waited for the operator, not for a successor.
        self.service.killed_at.clear()
        jobs = self.coordinator.jobs
        try:
            for run in jobs.runs():
                if run.version == 2:
                    jobs.retry(run.job, run.id, version=1)
                    self.happened["runs handed back"] += 1
        except (tenure.Unavailable, tenure.Indeterminate, tenure.FencedError):
            return False
        return True
