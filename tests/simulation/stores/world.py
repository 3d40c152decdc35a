"""Simulates several processes and one store in virtual time, using the real rules, tasks, batching and timers.

Each simulation has two phases. In the first, messages are lost or delayed, processes are frozen, partitioned or killed,
and an operator revokes leases. One additional fault from ``FAULTS`` is injected. In the second phase, the network and
the processes are healthy, although a wrong clock stays wrong. Safety is checked throughout, and the following liveness
properties are checked after the last fault:

- Every name is granted again within ``REGRANT_S``, and a distant client that waits for one name or for all of them is
  served within ``QUEUED_S``.
- Every revocation and every record write by a healthy holder succeeds, and no error is reported as an outage.
- No healthy holder loses its lease.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import random
from collections.abc import Callable
from typing import Any
from unittest import mock

from tenure.stores import FIRST_EPOCH, Document, Read, Seen, Swap
from tenure.stores.rules.bodies import NameBody, RecordBody, decode
from tenure.stores.rules.holders import StoredHolder
from tenure.stores.rules.requests import EndTransactions, Scan
from tests.simulation.history.recorder import Recorder
from tests.simulation.stores.checks import check_history, check_write
from tests.simulation.stores.processes import NAMES, START, Process, Timer, unique

# The last two scenarios lose no messages. Instead, holders write records as fast as they can, or are killed with
# hundreds of writes in flight, while other clients have up to 80 ms more latency.
FAULTS = ("store's clock", "client's clock", "lost writes", "sweep", "busy holder", "killed writer")
# The worst case: a delayed message renews the longest lease, followed by a grace period, a dead waiter's turn and one
# polling interval.
REGRANT_S = 5.0 + 8.0 + 2.0 + 2.0 + 2.0
# The same, plus time for every other client to be served first.
QUEUED_S = REGRANT_S + 30.0
# Messages from the first phase can still arrive, and delay calls, for this long after it ends.
AFTERMATH_S = 6.0
# These limits are lowered so that a short simulation reaches them.
LOWERED_LIMITS = {"names.EVENTS_KEPT": 1, "names.SETTLE_BATCH_SIZE": 4}
LOWERED_SWEEP_LIMITS = {"sweep.IDLE_S": 1.5, "grants.CONFIRM_S": 0.7, "documents.CLOCK_READING_MAX_AGE_S": 0.7}


class World:
    """The simulated store, network and recorded history for one seed.

    Attributes:
        calm_at: the time at which the first phase ends.
        healthy_at: the time from which calls must succeed.
        liveness_violations: a description of each failure to make progress.
    """

    def __init__(self, seed: int, fault: str) -> None:
        self.random = draw = random.Random(seed)
        self.fault = fault
        self.lossy = fault not in FAULTS[-2:]
        self.calm_at = 25.0 if self.lossy else 6.0
        self.healthy_at = self.calm_at + AFTERMATH_S if self.lossy else 0.0
        self.grace_s = 2.0 if self.lossy else 30.0
        self.force, self.batches, self.notifies, self.fences = (draw.random() < 0.5 for _ in range(4))
        self.now = self.store_ahead = 0.0
        self.epoch = FIRST_EPOCH
        self.documents: dict[str, Document] = {}
        self.earlier: list[dict[str, Document]] = [{}]
        # The abort callback of each open fenced transaction, by name and token.
        self.transactions: dict[tuple[str, int], Callable[[], object]] = {}
        self.history = Recorder(lambda: self.now)
        # By token: when the lease first appeared in the store, when it ended there, and when its holder received it.
        self.listed: dict[int, float] = {}
        self.entries: dict[int, StoredHolder] = {}
        self.ended: dict[int, float] = {}
        self.delivered_at: dict[int, tuple[str, float]] = {}
        # The time of each record write, with the writer's lease name and token.
        self.landed: list[tuple[float, str, int]] = []
        # By token, when a forced revocation was first written. The holder may keep working until it notices.
        self.forced: dict[int, float] = {}
        self.revoked: set[int] = set()
        self.safety_violations: list[str] = []
        self.liveness_violations: list[str] = []
        self.probes = {*((name,) for name in NAMES), tuple(NAMES)}
        self._queue: list[tuple[float, int, Timer]] = []
        self._order = itertools.count()
        self._names = (f"p{number}" for number in itertools.count())
        self.processes: list[Process] = []

    @property
    def calm(self) -> bool:
        return self.now >= self.calm_at

    def at(self, delay_s: float, work: Callable[[], object]) -> Timer:
        timer = Timer(work)
        heapq.heappush(self._queue, (self.now + delay_s, next(self._order), timer))
        return timer

    def run(self) -> list[str]:
        """Run the simulation and return the safety violations. See also ``liveness_violations``."""
        draw = self.random
        far_s = draw.uniform(0.01, 0.04)
        for distance_s, programs in ((0.0, 2), (far_s, 1), (draw.choice((0.0, far_s)), 1)):
            self.start(distance_s, programs)
        self._operator = self.processes[1]
        self._operator.follow(self._operator.operator())
        for _ in range(8 * self.lossy):
            self.at(draw.uniform(0, self.calm_at), self._disturb)
        self.at(self.calm_at, self._probe)
        with contextlib.ExitStack() as stack:
            for limit, value in (LOWERED_LIMITS | (LOWERED_SWEEP_LIMITS if self.fault == "sweep" else {})).items():
                stack.enter_context(mock.patch(f"tenure.stores.rules.{limit}", value))
            while self.now < self.healthy_at + 5.0 or (self.probes and self.now < self.calm_at + QUEUED_S):
                self.now, _, timer = heapq.heappop(self._queue)
                if not timer.cancelled:
                    timer.work()
        self.liveness_violations += [
            f"a client that queued for {names} was not served" for names in sorted(self.probes)
        ]
        for name in NAMES:
            if not any(each == name and 0 <= at - self.calm_at <= REGRANT_S for each, at in self.delivered_at.values()):
                self.liveness_violations.append(f"{name!r} was not granted again")
        return check_history(self)

    def start(self, distance_s: float, programs: int) -> Process:
        process = Process(self, next(self._names), distance_s, programs)
        self.processes.append(process)
        for _ in range(programs):
            process.follow(process.program())
        return process

    def _probe(self) -> None:
        process = self.start(0.04, 0)
        for names in sorted(self.probes):
            process.follow(process.probe(names, QUEUED_S))

    # Faults.

    def _disturb(self) -> None:
        draw, process = self.random, self.random.choice(self.processes)
        if draw.random() < 0.6:
            until = min(self.calm_at, self.now + draw.uniform(0.5, 6))
            setattr(draw.choice(self.processes), draw.choice(("frozen_until", "cut_off_until")), until)
        elif draw.random() < 0.3:
            self.kill(draw.choice(self.processes))
        if self.fault == "store's clock":
            self.store_ahead = draw.choice((-3600, -5, 5, 3600))
        elif self.fault == "client's clock":
            process.wall_ahead = draw.choice((-3600, -5, 5, 3600))
        elif self.fault == "lost writes" and draw.random() < 0.4:
            self.lose_writes()

    def kill(self, process: Process) -> None:
        """Replace a process (except the operator's) with a new one."""
        if self.calm or process.dead or process is self._operator:
            return
        process.dead = True
        self.processes.remove(process)
        self.start(self.random.choice((0.0, 0.04)), process.programs)

    def lose_writes(self) -> None:
        """Start a new epoch in which the store has lost all writes, its most recent writes, or none."""
        if not self.calm:
            left = self.random.choice([{}, self.random.choice(self.earlier[-8:]), self.documents])
            self.documents, self.epoch, self.transactions = dict(left), f"epoch {self.now}", {}

    # The network.

    def _lost(self) -> bool:
        return self.lossy and not self.calm and self.random.random() < 0.02

    def _delay_s(self, process: Process) -> float:
        draw = self.random
        if self.lossy and not self.calm:
            return draw.uniform(0.5, 5) if draw.random() < 0.03 else draw.uniform(0.001, 0.03)
        return process.distance_s + draw.uniform(0.002, 0.004)

    def send(self, process: Process, requests: list[Any], answer: Callable[[list[Any]], object]) -> None:
        def arrive() -> None:
            # The requests in a batch may be executed in any order.
            order = self.random.sample(range(len(requests)), len(requests))
            results = {place: self._execute(requests[place]) for place in order}
            if self.fault == "sweep" and not self.calm and self.random.random() < 0.03:
                process.frozen_until = min(self.calm_at, self.now + self.random.uniform(3, 8))
            if not self._lost():
                process.call_later(self._delay_s(process), answer, [results[place] for place in sorted(results)])

        if self.now >= process.cut_off_until and not self._lost():
            self.at(self._delay_s(process), arrive)

    # The store.

    def _execute(self, request: Any) -> Any:
        if isinstance(request, Read):
            return self._seen(request.key)
        if isinstance(request, Swap):
            return self._swap(*request)
        if isinstance(request, Scan):
            return {key: self._seen(key) for key in self.documents if key.startswith(request.prefix)}, None
        if isinstance(request, EndTransactions):
            for token in request.tokens:
                self.transactions.pop((request.key[2:], token), lambda: None)()
        return None

    def _seen(self, key: str) -> Seen:
        found, now = self.documents.get(key), START + self.now + self.store_ahead
        return Seen(None, None, now, self.epoch) if found is None else Seen(found.value, found.id, now, self.epoch)

    def _swap(self, key: str, version: object, new: Document | None) -> tuple[bool, Seen]:
        before = self._seen(key)
        if before.version != version:
            return False, before
        if new is not None and any((key[2:], token) in self.transactions for token in new.fences):
            return False, before._replace(blocked=True)
        if self.fault == "lost writes":
            self.earlier.append(dict(self.documents))
        if new is None:
            del self.documents[key]
            return True, self._seen(key)
        self.documents[key] = new
        if key.startswith("n/"):
            check_write(self, key[2:], decode(NameBody, key, before.value), decode(NameBody, key, new.value))
        elif key.startswith("r/"):
            record = decode(RecordBody, key, new.value)
            if record.token and record.version != decode(RecordBody, key, before.value).version:
                self.landed.append((self.now, record.name, unique(record.name, record.token)))
        for process in self.processes if new.wake and self.notifies else ():
            if not self._lost():
                process.call_later(self._delay_s(process), process.loop.on_notification, key, new.wake)
        return True, self._seen(key)

    def fence(self, name: str, token: int, aborted: Callable[[], object]) -> None:
        """Simulate ``tenure_fence``: begin a transaction if the lease exists in the store."""
        body = decode(NameBody, name, self._seen(f"n/{name}").value)
        if any(each.token == token and not each.ended for each in body.holders):
            self.transactions[name, token] = aborted
