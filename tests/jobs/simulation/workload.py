"""The application: its jobs and schedules, written against the public API."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import tenure
from tenure.jobs.attempt.handles import AsyncRun
from tenure.jobs.decorators import AsyncJob
from tenure.jobs.times import ms_of, run_id
from tests.jobs.simulation.processes import Timeline
from tests.jobs.simulation.service import Call, Effect, Service

LEASE_S = 6.0
DAY_S = 86_400.0
ITEMS = 5
PAGE = 3
# The options of each step. Only "keyed" never needs an operator, and "patient" needs none as long as its lookup answers.
STEPS: dict[str, dict[str, float]] = {
    "keyed": {"key_ttl": DAY_S},
    "brief": {"key_ttl": 12.0},
    "lookup": {},
    "patient": {"repeat_after": 4.0},
    "plain": {},
    "added": {"key_ttl": DAY_S},
}
WITH_LOOKUP = ("lookup", "patient")
MAY_NEED_OPERATOR = ("brief", "lookup", "plain")


@dataclass(frozen=True)
class Spec:
    """A job, or a schedule if it has no steps. From version 2 on, a job ends with the step ``"added"``."""

    steps: tuple[str, ...] = ()
    loop: bool = False
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def every(self) -> int:
        """0 if it has no schedule."""
        return int(self.options.get("every", 0))


JOBS = {
    "orders": Spec(("keyed", "plain")),
    "charges": Spec(("keyed",), options={"concurrency": 2}),
    "payouts": Spec(("lookup", "patient")),
    "texts": Spec(("brief",)),
    "fragile": Spec(("keyed", "plain"), options={"max_attempts": 2}),
    "mailing": Spec(("keyed", "plain"), loop=True),
    "booking": Spec(("plain",), options={"resources": ["ledger"]}),
    "billing": Spec(("keyed",), loop=True, options={"every": 15, "catch_up": "all", "resources": ["ledger"]}),
    "digest": Spec(("plain",), options={"every": 10, "catch_up": "latest"}),
    "statements": Spec(("plain",), options={"every": 10, "catch_up": "all"}),
    "refresh": Spec(("keyed",), options={"every": 10, "catch_up": "none"}),
    "tick-all": Spec(options={"every": 10, "catch_up": "all"}),
    "tick-latest": Spec(options={"every": 5, "catch_up": "latest", "jitter": 1}),
    "tick-none": Spec(options={"every": 10, "catch_up": "none"}),
}


class Application:
    """Attributes:
    starts: how often each function was called, by job and run id.
    active_at: when each job's function was last called or made a call.
    """

    def __init__(self, timeline: Timeline, service: Service, names: list[str], retention_s: float) -> None:
        self._timeline, self._service = timeline, service
        self.specs = {name: JOBS[name] for name in names}
        self.retention_s = retention_s
        self.starts: Counter[tuple[str, str]] = Counter()
        self.active_at = dict.fromkeys(names, 0.0)

    def define(self, coordinator: tenure.aio.Coordinator, version: int) -> dict[str, AsyncJob]:
        return {
            name: self._job(coordinator, name, version) if spec.steps else self._schedule(coordinator, name)
            for name, spec in self.specs.items()
        }

    def effects(self, name: str, id: str) -> list[Effect]:
        """What a run must have done when it and its items are done."""
        spec = self.specs[name]
        return [Effect(name, id, item, step) for item in (range(ITEMS) if spec.loop else [None]) for step in spec.steps]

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
            troubled = self._service.trouble
            await asyncio.sleep(process.random.choice((0.01, 0.5, 12.0 if troubled else 1.0, 0.1)))
            if process.random.random() < self._service.trouble:
                raise TimeoutError("no answer")

        return tenure.aio.scheduled(coordinator, name, lease_time=LEASE_S, **self.specs[name].options)(function)

    def _job(self, coordinator: tenure.aio.Coordinator, name: str, version: int) -> AsyncJob:
        spec = self.specs[name]

        async def items(run: AsyncRun, after: int | None) -> list[int]:
            await asyncio.sleep(0.005)
            return list(range(0 if after is None else after + 1, ITEMS))[:PAGE]

        async def function(run: AsyncRun, item: int | None = None) -> None:
            self._began(name, run.id)
            for step in (*spec.steps, "added") if version > 1 else spec.steps:
                await self._step(job, run, Effect(name, run.id, item, step))

        options = {"max_attempts": 100, "backoff": (1, 8), "retention": self.retention_s, **spec.options}
        each = items if spec.loop else None
        job = tenure.aio.job(coordinator, name, each=each, version=version, lease_time=LEASE_S, **options)(function)
        return job

    async def _step(self, job: AsyncJob, run: AsyncRun, effect: Effect) -> None:
        service, calls = self._service, list[Call]()
        options: dict[str, Any] = STEPS[effect.step]

        async def do(key: str) -> str:
            calls.append(service.begin(effect, key))
            return await service.send(effect, calls[-1], options.get("key_ttl", 0.0))

        async def lookup(key: str) -> str | None:
            found = service.has_seen(key)
            await asyncio.sleep(0.02)
            return key if found else None

        try:
            result = await run.step(effect.step, do, lookup=lookup if effect.step in WITH_LOOKUP else None, **options)
        finally:
            for call in calls:
                # A worker that is shutting down does not wait for the store in order to report.
                call.reported = not job.closed
        if not any(call.key == result and call.took_effect for call in service.calls[effect]):
            self._timeline.crashes.append(f"{effect} returned {result!r}, which is not the result of its call")
