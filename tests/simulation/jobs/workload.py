"""The jobs and schedules of the simulated application, which use only the public API."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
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
LARGE_BYTES = 2000
CHILD = "-child"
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
    """Describes a job, or a schedule without steps and children. Version 2 has an extra final step, ``"added"``.

    Attributes:
        children: how many runs each run submits. See ``split``.
        delays: whether runs are submitted with a delay.
    """

    steps: tuple[str, ...] = ()
    children: int = 0
    options: dict[str, Any] = field(default_factory=dict)
    call_faults: CallFaults = field(default_factory=CallFaults)
    delays: bool = False

    @property
    def every(self) -> int:
        """The schedule's interval in seconds, or 0 if there is no schedule."""
        return int(self.options.get("every", 0))

    def args_of(self, id: str) -> tuple[str, ...]:
        return (id,) if callable(self.options.get("resources")) else ()

    @property
    def is_schedule(self) -> bool:
        return not self.steps and not self.children


def split(specs: dict[str, Spec]) -> dict[str, Spec]:
    """Make two jobs of each spec with children: the parent gets the schedule and resources, and the child the rest."""
    jobs = dict(specs)
    for name, spec in specs.items():
        if spec.children:
            rest = dict(spec.options)
            own = {option: rest.pop(option) for option in spec.options if option in ("every", "catch_up", "resources")}
            jobs[name] = Spec(children=spec.children, options=own)
            jobs[name + CHILD] = replace(spec, children=0, options=rest)
    return jobs


def root_of(name: str, id: str) -> tuple[str, str]:
    """Return the job and id of a run's parent, or its own if it has none."""
    return (name.removesuffix(CHILD), id.rpartition(":")[0]) if name.endswith(CHILD) else (name, id)


def resources_of(id: str) -> list[str]:
    """Draw a run's names from its id. Some runs have none or several, and other jobs hold the ledger too."""
    choices: tuple[list[str], ...] = (
        ["customer/1"],
        ["customer/1"],
        ["customer/2"],
        ["customer/1", "customer/2"],
        ["customer/2", "ledger"],
        [],
    )
    return random.Random(id).choice(choices)


JOBS = {
    "orders": Spec(("keyed", "plain")),
    "charges": Spec(("keyed",), options={"concurrency": 2}),
    "payouts": Spec(("lookup", "patient")),
    "texts": Spec(("brief",)),
    "fragile": Spec(("keyed", "plain"), options={"max_attempts": 2}),
    "mailing": Spec(("keyed", "plain"), children=5),
    "booking": Spec(("plain",), options={"resources": ["ledger"]}),
    "billing": Spec(("keyed",), children=5, options={"every": 15, "catch_up": "all", "resources": ["ledger"]}),
    "digest": Spec(("plain",), options={"every": 10, "catch_up": "latest"}),
    "statements": Spec(("plain",), options={"every": 10, "catch_up": "all"}),
    "refresh": Spec(("keyed",), options={"every": 10, "catch_up": "none"}),
    "tick-all": Spec(options={"every": 10, "catch_up": "all"}),
    "tick-latest": Spec(options={"every": 5, "catch_up": "latest", "jitter": 1}),
    "tick-none": Spec(options={"every": 10, "catch_up": "none"}),
    "parallel": Spec(("keyed", "plain"), 8, {"concurrency": 4}),
    "paced": Spec(("keyed",), 8, {"concurrency": 2}, CallFaults(throttles=True)),
    "throttled": Spec(("brief", "patient"), 6, {"concurrency": 3, "max_attempts": 3}, CallFaults(throttles=True)),
    "bulky": Spec(("large", "keyed"), 6, {"concurrency": 4}),
    "hung": Spec(("keyed", "plain"), options={"timeout": 4}, call_faults=CallFaults(hangs=True)),
    "blocked": Spec(("patient", "brief"), options={"timeout": 4}, call_faults=CallFaults(hangs=True, blocks=True)),
    "endless": Spec(("plain",), options={"concurrency": 1}, call_faults=CallFaults(hangs=True)),
    "imports": Spec(("keyed object", "plain"), 6, {"concurrency": 3, "timeout": 4}, CallFaults(True, True, True)),
    "receipts": Spec(("plain object", "brief object", "keyed")),
    "dunning": Spec(("plain", "keyed"), 4, {"every": 10, "catch_up": "all"}),
    "exports": Spec(("keyed", "plain"), options={"resources": resources_of, "concurrency": 2}),
    "syncs": Spec(("patient",), 0, {"resources": resources_of, "timeout": 4}, CallFaults(True, True, True)),
    "reminders": Spec(("plain",), delays=True),
}


class Application:
    """Defines the simulated jobs and records their activity.

    Attributes:
        starts: the number of calls of each function, by job and run id.
        active_at: when each job's function was last called.
        limits: checks the start times of functions and steps.
    """

    def __init__(self, timeline: Timeline, service: Service, names: list[str], retention_s: float) -> None:
        self._timeline, self._service = timeline, service
        self.specs = split({name: JOBS[name] for name in names})
        self.retention_s = retention_s
        self.starts: Counter[tuple[str, str]] = Counter()
        self.active_at = dict.fromkeys(self.specs, 0.0)
        self.limits = Limits(timeline)

    def define(self, coordinator: tenure.aio.Coordinator, version: int) -> dict[str, AsyncJob]:
        return {
            name: self._schedule(coordinator, name) if spec.is_schedule else self._job(coordinator, name, version)
            for name, spec in self.specs.items()
        }

    def effects(self, name: str, id: str) -> list[Effect]:
        """Return the effects that must have happened once a run and all its children are done."""
        spec = self.specs[name]
        children = [each for number in range(spec.children) for each in self.effects(name + CHILD, f"{id}:{number}")]
        return children + [Effect(name, id, step) for step in spec.steps]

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
        child = self._job(coordinator, name + CHILD, version) if spec.children else None

        async def children(run: AsyncRun) -> AsyncIterator[tuple[str]]:
            process: Any = asyncio.get_running_loop()
            for number in range(spec.children):
                self._service.on_call(process)
                await asyncio.sleep(process.random.choice((0.005, 0.005, 0.5)))
                yield (f"{run.id}:{number}",)

        async def function(run: AsyncRun, *args: str) -> None:
            self._began(name, run.id)
            with self.limits.function(name, spec.options, run):
                if child is not None:
                    await child.submit_many(children(run))
                    return
                for step in (*spec.steps, "added") if version > 1 else spec.steps:
                    await self._step(job, run, Effect(name, run.id, step))

        options: dict[str, Any] = {
            "max_attempts": 100,
            "backoff": (1, 8),
            "late_after": LATE_AFTER_S,
            "retention": self.retention_s,
            **spec.options,
        }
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
