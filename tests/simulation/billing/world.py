"""A year of one documented billing program, in virtual time, with random events and an operator."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, TypeVar
from unittest import mock

import tenure
from tenure.cluster.client.backend import RaftBackend
from tenure.core.backend import Backend
from tests.simulation.billing import events
from tests.simulation.billing.checks import RETENTION_S, Judge
from tests.simulation.billing.operator import Operator
from tests.simulation.billing.programs import Program
from tests.simulation.billing.shop import DAY, HOUR, Shop, moment
from tests.simulation.billing.threads import simulated_threads
from tests.simulation.billing.worker import Worker, expire_workers, notified_worker
from tests.simulation.jobs.backends import GRACE_S, Network, SimulatedNode, SimulatedStore
from tests.simulation.jobs.processes import Process, Timeline
from tests.simulation.violation import Violation, raise_violations

T = TypeVar("T")

LEASE_S = 10.0
MONTHLY_CUSTOMERS = 11
STEPS_MAX = 1_000_000
PATCHES = {
    "tenure.jobs.worker.inline.Worker": notified_worker,
    "tenure.jobs.submission.ENTRIES_PER_BATCH": 2,
    # A tiny Raft group.
    "tenure.cluster.client.rows.RECORDS_MAX": events.RAFT_RECORDS,
    "tenure.jobs.storage.job_storage.NOTIFY_KEYS": 2,
    # An idle store client sends no renewals, and the store must not take that silence for lost writes.
    "tenure.stores.rules.losses.RECOVERY_S": math.inf,
    "tenure.stores.rules.grace.Grace.trust_s": lambda grace, epoch: math.inf,
    "tenure.stores.backend.IDLE_S": 10 * DAY,
    "tenure.stores.rules.leases.CONFIRM_EVERY_S": math.inf,
}


class World:
    """One seed. Events begin during the first ``days``, and a calm period follows the last one."""

    def __init__(self, program: Program, backend: str, seed: int, days: int = 365) -> None:
        self.program = program
        self.timeline = Timeline(f"{program[1:]} {backend} {seed}")
        self.random = self.timeline.random
        self.shop = Shop(self.timeline)
        self.judge = Judge(self.timeline, self.shop, program)
        self._days = days
        self._network = Network(self.timeline)
        self.server = SimulatedStore(self._network) if backend == "store" else SimulatedNode(self._network)
        self.server.machine._rate = 1.0
        self._started: list[tuple[Process, Backend]] = []
        self._errors: list[BaseException] = []
        self._waiting_for_work: list[asyncio.Event] = []
        self._replacing = asyncio.Lock()
        self._changed_at = 0.0

    def run(self) -> Counter[str]:
        with contextlib.ExitStack() as stack:
            for target, value in PATCHES.items():
                stack.enter_context(mock.patch(target, value))
            stack.enter_context(simulated_threads())
            stack.callback(self._close)
            self._office, coordinator = self.connect("observer")
            self.coordinator = coordinator.aio
            self.operator = Operator(self)
            self.worker = Worker(self)
            self.shop.on_call = lambda: self._at_work(0.3)
            self._network.on_write = lambda process: self._at_work(0.02)
            year = self.spawn(self._year())
            for _ in range(STEPS_MAX):
                self.timeline.step()
                if self.timeline.crashes or self._errors or year.done():
                    break
            else:
                raise Violation("liveness: a process is in a busy loop")
            raise_violations(self.timeline.crashes, ())
            if self._errors:
                raise self._errors[0]
            year.result()
            return self.shop.counts.copy()

    # Processes.

    def connect(self, name: str) -> tuple[Process, tenure.Coordinator]:
        process = Process(self.timeline, name)
        process._rate = 1.0
        backend = self.server.connect(process)
        if isinstance(backend, RaftBackend):
            backend.dispatcher.pings_when_idle = False
        self._started.append((process, backend))
        return process, tenure.Coordinator(backend)

    def spawn(self, work: Coroutine[Any, Any, None], process: Process | None = None) -> asyncio.Task[None]:
        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._errors.append(error)

        task = (process or self._office).spawn(work)
        task.add_done_callback(ended)
        return task

    async def replace_worker(self) -> None:
        """If the worker has ended, let its lease expire, and start another unless all workers are down."""
        async with self._replacing:
            if self.worker.process.dead:
                await asyncio.sleep(LEASE_S)
                await self.patiently(lambda: expire_workers(self.coordinator))
                if not self.shop.conditions["workers down"]:
                    self.worker = Worker(self)

    async def backend_returns(self, down_s: float) -> None:
        with self.condition("backend down"):
            await asyncio.sleep(down_s + GRACE_S + LEASE_S)
            self.worker.reconnect()
            await self.replace_worker()

    async def patiently(self, request: Callable[[], Awaitable[T]]) -> T:
        while True:
            with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate):
                return await request()
            await asyncio.sleep(LEASE_S)

    def _close(self) -> None:
        self._waiting_for_work.clear()
        for process, backend in self._started:
            backend.shutdown.begin(0.0, lambda: None)
            backend.shutdown.end()
            backend.loop.post(backend.shutdown._stop)
            process.dispose()
        self.server.machine.dispose()

    # Events.

    @contextlib.contextmanager
    def condition(self, name: str) -> Iterator[None]:
        self.shop.conditions[name] += 1
        self.judge.disturbed(name)
        yield
        self.shop.note(f"end of {name}")
        self.shop.conditions[name] -= 1
        self.judge.disturbed(name)
        self._changed_at = self.timeline.now

    async def _year(self) -> None:
        self.spawn(self._issue_invoices())
        self.spawn(self._watch())
        draw = self.random
        # Most events gather around a few bad nights, so that they overlap.
        times = [time for time in self.judge.times if DAY < time < self._days * DAY]
        nights = draw.choices(times, k=1 + self._days // 60)
        rates = events.rates_for(self.program)
        drawn = draw.choices(list(rates), list(rates.values()), k=sum(rates.values()) * self._days // 365)
        if isinstance(self.server, SimulatedNode) and not self.program.monthly and not self.program.whole_life:
            drawn.append(events.peak)
        for task in [self.spawn(self._happen(event, draw.choice(nights))) for event in drawn]:
            await task
        await self._sleep_until(self._days * DAY - RETENTION_S)
        await self._sleep_until(self.judge.next_time(self.timeline.now + DAY))
        await self._sleep_until(self.judge.next_time(self.timeline.now + self.judge.retention_s + 3 * DAY) + 2.4 * DAY)
        kinds = await self._problems()
        records = [(key, len(record.value)) async for key, record in self.coordinator.records.list("")]
        self.judge.check_end(kinds, records)

    async def _sleep_until(self, time: float) -> None:
        await asyncio.sleep(time - self.timeline.now)

    async def _happen(self, event: events.Event, night: float) -> None:
        draw = self.random
        if (chance := draw.random()) < 0.4:
            await self._sleep_until(night - 1)
            self._waiting_for_work.append(working := asyncio.Event())
            await working.wait()
            await asyncio.sleep(draw.choice((0, 0, draw.random())))
        elif chance < 0.7:
            await self._sleep_until(max(DAY, night + draw.uniform(-2, 2) * DAY))
        else:
            await self._sleep_until(draw.uniform(1, self._days) * DAY)
        self.shop.note(f"event {event.__name__}")
        self._changed_at = self.timeline.now
        await event(self)

    def _at_work(self, chance: float) -> None:
        if self._waiting_for_work and self.random.random() < chance:
            self._waiting_for_work.pop().set()

    async def _issue_invoices(self) -> None:
        for time in self.judge.times:
            if time > 0:
                await self._sleep_until(time - 2 * HOUR - 1)
                if self.program.mails:
                    for customer in (1, 2, 3):
                        self.shop.issue((moment(time).date(), customer))
                else:
                    for _ in range(MONTHLY_CUSTOMERS if self.program.monthly else self.random.randrange(2)):
                        self.shop.issue()

    # The health check.

    async def _problems(self) -> set[str]:
        """Return the kinds of problem, at a moment at which the worker has caught up and the backend is reachable."""
        while True:
            began = self.timeline.now
            self.worker.wake()
            await asyncio.sleep(1)
            while not (self.worker.is_idle or self.worker.process.dead):
                await asyncio.sleep(1)
            found = await self.coordinator.jobs.problems()
            if self._changed_at < began - 180 and not self.shop.conditions["backend down"]:
                self.shop.note("red" if found else "green", [f"{each.kind}: {each.message}" for each in found])
                return {each.kind for each in found}
            await asyncio.sleep(200)

    async def _watch(self) -> None:
        """Look whenever work is overdue, and often after an event. The operator does not always respond at once."""
        judge = self.judge
        kinds: set[str] = set()
        while True:
            now = self.timeline.now
            pause_s = self.random.uniform(0.02, 0.5 if kinds and not +self.shop.conditions else 2) * DAY
            await self._sleep_until(min(now + pause_s, judge.next_deadline() + 1))
            if kinds or judge.overdue() or self.random.random() < (0.5 if judge.causes or judge.by_hand else 0.1):
                judge.check_health(kinds := await self._problems())
                if not kinds:
                    self.operator.tidy_up()
                elif self.random.random() < 0.6:
                    await self.operator.respond(kinds)
                    judge.operator_acted(kinds)
