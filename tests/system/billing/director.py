"""Start the workers and inject the faults.

Faults are scheduled by the number of charges instead of by time, so a slow machine gets as many as a fast one.
"""

from __future__ import annotations

import argparse
import math
import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psycopg

import tenure
from tenure.jobs import RunState
from tenure.testing import NodeGroup
from tests.system.billing.service import Payments
from tests.system.billing.shop import CONCURRENCY, Shop
from tests.system.billing.workers import WORKERS, Worker, Workers

PROGRAMS = {
    "tenure": "tests.system.billing.with_tenure",
    "redis": "bench.billing.with_redis",
    "dbos": "bench.billing.with_dbos",
}
# The number of tenants that are billed concurrently.
CONCURRENT_TENANTS = 6
# These additional tenants leave while their customers are being billed.
LEAVING = (-1, -2)
LEAVING_CUSTOMERS = 100
# All faults occur within this fraction of the charges, so that work is still in progress.
FAULTS_UNTIL = 0.85
TICK_S = 0.1
# An event returns False if it could not happen yet and must be retried.
Event = Callable[[], bool]


class Director:
    """Drives one run of the test. ``happened`` counts the faults that were injected."""

    def __init__(
        self,
        options: argparse.Namespace,
        service: Payments,
        database: psycopg.Connection[Any],
        group: NodeGroup | None,
        log: Path,
    ) -> None:
        self.options, self.service, self.database, self.group = options, service, database, group
        self.happened: Counter[str] = Counter()
        self.peak_mib = 0
        self.coordinator = tenure.connect(options.connect) if options.system == "tenure" else None
        self._chance = random.Random(options.seed)
        shop = Shop(
            program=PROGRAMS[options.system],
            connect=options.connect,
            port=service.server_address[1],
            keys=not options.no_keys,
            lease=options.lease,
            database=options.database,
            billing_only=options.billing_only,
            concurrency=options.concurrency,
        )
        self.workers = Workers(shop, service, self._chance, log)
        self._timers: list[tuple[float, Callable[[], object]]] = []
        self._tenants: set[int] = set()
        # The ticks during which a fault other than a kill was active.
        self._troubled: set[int] = set()
        self._deploying = False
        self._events = sorted(self._plan(), key=lambda event: event[0])

    def _plan(self) -> list[tuple[float, Event]]:
        options = self.options
        tenants, concurrent = (WORKERS * CONCURRENCY,) * 2 if options.calm else (options.tenants, CONCURRENT_TENANTS)
        events: list[tuple[float, Event]] = []
        for tenant in range(tenants):
            ids = range(options.customers * tenant // tenants + 1, options.customers * (tenant + 1) // tenants + 1)
            events.append(
                (
                    max(0, tenant - concurrent + 1) * options.customers / tenants * FAULTS_UNTIL,
                    partial(self._come, tenant, ids),
                )
            )
            self._tenants.add(tenant)
        for number, tenant in enumerate(() if options.calm else LEAVING, 1):
            first = number * options.customers + 1
            ids, at = range(first, first + LEAVING_CUSTOMERS), number * options.customers / 4
            events += [(at, partial(self._come, tenant, ids)), (at, partial(self._leave, tenant))]
            self._tenants.add(tenant)
        if not options.billing_only:
            for place in range(WORKERS):
                events.append(((0.25 + place / 20) * options.customers, partial(self._deploy, place, 2)))
                events.append(((0.6 + place / 20) * options.customers, partial(self._deploy, place, 1)))
            # Schedule this together with the last deployment, because billing may stall until it happens.
            events.append((events[-1][0], self._hand_back))
        faults = [self._kill] * options.kills + [self._freeze] * options.freezes + [self._cut_off] * options.cuts
        faults += [self._kill_node] * (options.node_kills if self.group else 0)
        return events + [(self._chance.uniform(0.02, FAULTS_UNTIL) * options.customers, fault) for fault in faults]

    def step(self) -> None:
        """Trigger the events that are due, and replace the workers that have exited."""
        now, charged = time.monotonic(), len(self.service.charges)
        if self._timers or self._deploying:
            self._troubled.add(int(now / TICK_S))
        for timer in [timer for timer in self._timers if timer[0] <= now]:
            self._timers.remove(timer)
            timer[1]()
        self.peak_mib = max(self.peak_mib, *(worker.peak_mib() for worker in self.workers.current))
        self.workers.supervise(restart=not self.options.no_restart)
        if self._events and self._events[0][0] <= charged:
            self._events = [(at, event) for at, event in self._events if at > charged or not event()]

    def takeovers(self, *, quiet: bool) -> list[float]:
        """Return the sorted seconds from a kill until its run resumed. ``quiet`` excludes overlaps with
        other faults.
        """
        return sorted(
            end - start
            for start, end in self.service.takeovers
            if not quiet or self._troubled.isdisjoint(range(int(start / TICK_S), int(end / TICK_S) + 1))
        )

    def doubts(self) -> list[RunState] | None:
        """Return the runs in doubt once all other work has finished, and None until then."""
        if self._timers:
            return None
        if self.coordinator is None:
            return (
                []
                if {row[0] for row in self.database.execute("SELECT id FROM tenants WHERE finished")} == self._tenants
                else None
            )
        jobs = self.coordinator.jobs
        with suppress(tenure.Unavailable):
            if {run.id for run in jobs.runs("billing", state="done")} >= set(map(str, self._tenants)):
                if jobs.find("bill", state="ready", limit=1).runs:
                    return None
                left = list(jobs.runs("bill"))
                if all(run.state == "in_doubt" for run in left):
                    return left
        return None

    def close(self) -> None:
        self.workers.kill_all()
        if self.coordinator is not None:
            self.coordinator.close()

    def _come(self, tenant: int, ids: range) -> bool:
        self.database.execute(
            "INSERT INTO customers SELECT generate_series(%s::int, %s::int), %s", (ids.start, ids.stop - 1, tenant)
        )
        self.database.execute("INSERT INTO tenants VALUES (%s)", (tenant,))
        return True

    def _leave(self, tenant: int) -> bool:
        if tenant not in self.service.last_caller:
            return False
        self.database.execute("UPDATE customers SET gone = true WHERE tenant = %s", (tenant,))
        self.happened["tenants that left"] += 1
        return True

    def _strike(self, fault: str, number: int, spared_s: float) -> Worker | None:
        if victim := self.workers.strike(number, spared_s):
            self.happened[fault] += 1
        return victim

    def _kill(self) -> bool:
        if victim := self._strike("kills", signal.SIGKILL, math.inf):
            self.service.killed_at[victim.serial] = time.monotonic()
        return victim is not None

    def _freeze(self) -> bool:
        if victim := self._strike("freezes", signal.SIGSTOP, self.options.lease * self._chance.uniform(1.2, 2)):
            self._timers.append((victim.spared_until, partial(victim.send, signal.SIGCONT)))
        return victim is not None

    def _cut_off(self) -> bool:
        if victim := self._strike("cut-offs", signal.SIGUSR1, 2 * self.options.lease):
            # The partition ends by itself. The timer only marks it as active.
            self._timers.append((victim.spared_until, lambda: None))
        return victim is not None

    def _kill_node(self) -> bool:
        assert self.group is not None
        if not all(node.alive for node in self.group.nodes):
            return False
        leader = self.group.leader()
        leader.kill()
        self._timers.append((time.monotonic() + 1, leader.start))
        self.happened["killed Raft leaders"] += 1
        return True

    def _deploy(self, place: int, release: int) -> bool:
        self.workers.deploy(place, release)
        self._deploying = set(self.workers.releases) != {2}
        self.happened["deployments"] += 1
        return True

    def _hand_back(self) -> bool:
        """Reassign the runs of release 2 to release 1, as an operator would after the rollback."""
        assert self.coordinator is not None
        if any(worker.ending for worker in self.workers.current):
            return False
        jobs = self.coordinator.jobs
        try:
            for run in jobs.runs():
                if run.version == 2:
                    jobs.retry(run.job, run.id, version=1)
                    self.happened["runs handed back"] += 1
        except (tenure.Unavailable, tenure.Indeterminate, tenure.FencedError):
            return False
        self._deploying = False
        return True
