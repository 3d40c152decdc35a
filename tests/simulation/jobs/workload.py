"""The jobs and schedules of the simulated application, which use only the public API."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import tenure
from tenure.jobs.attempt.handles import AsyncRun
from tenure.jobs.decorators import AsyncJob
from tenure.jobs.model.times import ms_of, run_id
from tests.simulation.jobs.limits import Limits
from tests.simulation.jobs.processes import Timeline
from tests.simulation.jobs.service import Call, CallFaults, Effect, Service, TooManyRequests

LEASE_S = 6.0
LATE_AFTER_S = 30.0
DAY_S = 86_400.0
PAGE = 3
LARGE_BYTES = 2000
INVOICE_EVERY_S = 4.0
# The options of each step. Steps whose key is valid for a day never need an operator, and neither does "patient" as
# long as its lookup works.
STEPS: dict[str, dict[str, float]] = {
    "keyed": {"key_ttl": DAY_S},
    "brief": {"key_ttl": 12.0},
    "lookup": {},
    "patient": {"repeat_after": 4.0},
    "plain": {},
    "added": {"key_ttl": DAY_S},
    "large": {},
    "keyed object": {"key_ttl": DAY_S},
    "brief object": {"key_ttl": 12.0},
    "plain object": {},
}
WITH_LOOKUP = ("lookup", "patient")
MAY_NEED_OPERATOR = ("brief", "lookup", "plain", "large", "brief object", "plain object")


@dataclass
class Receipt:
    """A result that cannot be stored, returned by the steps whose names end in "object"."""

    key: str


@dataclass(frozen=True)
class Spec:
    """Describes a job, or a schedule if it has no steps. Version 2 of each job has an extra final step, ``"added"``.

    Attributes:
        items: the number of loop items, or 0 if the job is not a loop.
        delays: whether runs are submitted with a delay.
    """

    steps: tuple[str, ...] = ()
    items: int = 0
    options: dict[str, Any] = field(default_factory=dict)
    call_faults: CallFaults = field(default_factory=CallFaults)
    delays: bool = False

    @property
    def every(self) -> int:
        """The schedule's interval in seconds, or 0 if there is no schedule."""
        return int(self.options.get("every", 0))

    @property
    def by_invoice(self) -> bool:
        """Whether the job is a loop over ``WHERE NOT paid``. Its ``items`` are the invoices that exist at first."""
        return self.options.get("once_per") == "item"

    def effect(self, name: str, id: str, item: int | None, step: str) -> Effect:
        return Effect(name, "" if self.by_invoice else id, item, step)


JOBS = {
    "orders": Spec(("keyed", "plain")),
    "charges": Spec(("keyed",), options={"concurrency": 2}),
    "payouts": Spec(("lookup", "patient")),
    "texts": Spec(("brief",)),
    "fragile": Spec(("keyed", "plain"), options={"max_attempts": 2}),
    "mailing": Spec(("keyed", "plain"), items=5),
    "booking": Spec(("plain",), options={"resources": ["ledger"]}),
    "billing": Spec(("keyed",), items=5, options={"every": 15, "catch_up": "all", "resources": ["ledger"]}),
    "digest": Spec(("plain",), options={"every": 10, "catch_up": "latest"}),
    "statements": Spec(("plain",), options={"every": 10, "catch_up": "all"}),
    "refresh": Spec(("keyed",), options={"every": 10, "catch_up": "none"}),
    "tick-all": Spec(options={"every": 10, "catch_up": "all"}),
    "tick-latest": Spec(options={"every": 5, "catch_up": "latest", "jitter": 1}),
    "tick-none": Spec(options={"every": 10, "catch_up": "none"}),
    "parallel": Spec(("keyed", "plain"), 8, {"item_concurrency": 4}),
    "paced": Spec(("keyed",), 8, {"item_concurrency": 2, "item_rate": 1}, CallFaults(throttles=True)),
    "throttled": Spec(("brief", "patient"), 6, {"item_concurrency": 3, "max_attempts": 3}, CallFaults(throttles=True)),
    "bulky": Spec(("large", "keyed"), 6, {"item_concurrency": 4}),
    "hung": Spec(("keyed", "plain"), options={"timeout": 4}, call_faults=CallFaults(hangs=True)),
    "blocked": Spec(("patient", "brief"), options={"timeout": 4}, call_faults=CallFaults(hangs=True, blocks=True)),
    "endless": Spec(("plain",), options={"concurrency": 1}, call_faults=CallFaults(hangs=True)),
    "imports": Spec(("keyed object", "plain"), 6, {"item_concurrency": 3, "timeout": 4}, CallFaults(True, True, True)),
    "receipts": Spec(("plain object", "brief object", "keyed")),
    "unpaid": Spec(("keyed",), 5, {"every": 10, "once_per": "item"}),
    "dunning": Spec(("plain", "keyed"), 4, {"every": 5, "once_per": "item", "item_concurrency": 3}),
    "collections": Spec(("brief",), 4, {"once_per": "item", "concurrency": 2}),
    "reminders": Spec(("plain",), delays=True),
}


class Application:
    """Defines the simulated jobs and records their activity.

    Attributes:
        starts: the number of calls of each function, by job and run id.
        active_at: when each job's function was last called.
        invoices_until: new invoices are written until this time.
        paid: the invoices that are marked as paid, each with the name of its job.
        limits: checks the start times of functions and steps.
    """

    def __init__(self, timeline: Timeline, service: Service, names: list[str], retention_s: float) -> None:
        self._timeline, self._service = timeline, service
        self.specs = {name: JOBS[name] for name in names}
        self.retention_s = retention_s
        self.starts: Counter[tuple[str, str]] = Counter()
        self.active_at = dict.fromkeys(names, 0.0)
        self.invoices_until = 0.0
        self.paid: set[tuple[str, int]] = set()
        self.limits = Limits(timeline)

    def define(self, coordinator: tenure.aio.Coordinator, version: int) -> dict[str, AsyncJob]:
        return {
            name: self._job(coordinator, name, version) if spec.steps else self._schedule(coordinator, name)
            for name, spec in self.specs.items()
        }

    def effects(self, name: str, id: str) -> list[Effect]:
        """Return the effects that must have happened once a run and all its items are done."""
        spec = self.specs[name]
        return [spec.effect(name, id, item, step) for item in range(spec.items) or [None] for step in spec.steps]

    def unpaid(self, name: str) -> list[int]:
        """Return the items that a loop finds now. Only a scheduled loop gets new invoices."""
        spec = self.specs[name]
        added = min(self._timeline.now, self.invoices_until) // INVOICE_EVERY_S if spec.by_invoice and spec.every else 0
        return [item for item in range(spec.items + int(added)) if (name, item) not in self.paid]

    def _began(self, name: str, id: str) -> None:
        process: Any = asyncio.get_running_loop()
        self._timeline.note(f"{process.name} starts {name} {id}")
        self.starts[name, id] += 1
        self.active_at[name] = self._timeline.now

    def _schedule(self, coordinator: tenure.aio.Coordinator, name: str) -> AsyncJob:
        async def function(due: datetime) -> None:
            process: Any = asyncio.get_running_loop()
            self._began(name, run_id(ms_of(due.timestamp())))
            self._service.on_call(process)
            troubled = self._service.failure_rate
            await asyncio.sleep(process.random.choice((0.01, 0.5, 12.0 if troubled else 1.0, 0.1)))
            if process.random.random() < self._service.failure_rate:
                raise TimeoutError("no answer")

        options = self.specs[name].options
        return tenure.aio.scheduled(coordinator, name, lease_time=LEASE_S, late_after=LATE_AFTER_S, **options)(function)

    def _job(self, coordinator: tenure.aio.Coordinator, name: str, version: int) -> AsyncJob:
        spec = self.specs[name]

        async def items(run: AsyncRun, after: int | None) -> list[int]:
            self.active_at[name] = self._timeline.now
            page = [item for item in self.unpaid(name) if after is None or item > after][:PAGE]
            await asyncio.sleep(0.005)
            return page

        async def function(run: AsyncRun, item: int | None = None) -> None:
            self._began(name, run.id)
            with self.limits.function(name, spec.options, run):
                for step in (*spec.steps, "added") if version > 1 else spec.steps:
                    await self._step(job, run, spec.effect(name, run.id, item, step))
                if spec.by_invoice and item is not None:
                    self.paid.add((name, item))

        options: dict[str, Any] = {
            "max_attempts": 100,
            "backoff": (1, 8),
            "late_after": LATE_AFTER_S,
            "retention": self.retention_s,
            **spec.options,
        }
        if spec.items:
            options = {"each": items, "once_per": "run", **options}
        job = tenure.aio.job(coordinator, name, version=version, lease_time=LEASE_S, **options)(function)
        return job

    async def _step(self, job: AsyncJob, run: AsyncRun, effect: Effect) -> None:
        service, spec, calls = self._service, self.specs[effect.job], list[Call]()
        options: dict[str, Any] = {"retry_on": TooManyRequests, **STEPS[effect.step]}

        async def do(key: str) -> str | Receipt:
            self.limits.call_begins(spec.options, run)
            calls.append(service.begin(effect, key))
            try:
                await service.send(effect, calls[-1], options.get("key_ttl", 0.0), spec.call_faults)
            except tenure.NotDone as refusal:
                self.limits.asked_to_wait(effect.job, run, refusal.retry_after or 0.0)
                raise
            if effect.step.endswith("object"):
                return Receipt(key)
            return key.ljust(LARGE_BYTES) if effect.step == "large" else key

        async def lookup(key: str) -> str | None:
            found = service.has_seen(key)
            await asyncio.sleep(0.02)
            return key if found else None

        try:
            result = await run.step(effect.step, do, lookup=lookup if effect.step in WITH_LOOKUP else None, **options)
        finally:
            for call in calls:
                # A worker that is shutting down may give up on reporting a call if the store is unavailable.
                call.reported = not job.closed
        # This raises if the result is a placeholder.
        key = result.key if isinstance(result, Receipt) else str(result).strip()
        if not any(call.key == key and call.took_effect for call in service.calls[effect]):
            self._timeline.crashes.append(f"{effect} returned {result!r}, which is not the result of its call")
