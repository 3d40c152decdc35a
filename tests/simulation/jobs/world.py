"""Simulates the whole job engine in virtual time, with workers, a submitter, an operator, a service and a backend.

Faults are injected until ``calm_at``. The seed selects the jobs, and which of the ``COMMON`` faults occur in addition
to the main fault. The checks are in ``checks.py``, and they allow for these documented limitations:

- A store that loses writes can lose an entire submitted run, or the record of a duplicate. An id that is submitted
  again after that, or after its retention, runs again. A child has this excuse only if its parent has.
- If a call is resolved as not done while it is in flight, only its own worker can report the duplicate, so it goes
  unreported if that worker dies first.
- The age of an idempotency key is measured by the store's clock, so setting that clock back makes the key trusted for
  too long.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from datetime import datetime
from typing import Any
from unittest import mock

import tenure
from tenure.core.backend import Backend
from tests.simulation.jobs import clients
from tests.simulation.jobs.backends import GRACE_S, LATE_MAX_S, Network, SimulatedNode, SimulatedStore
from tests.simulation.jobs.checks import NOT_STORED, Observer, Run
from tests.simulation.jobs.processes import Process, Timeline
from tests.simulation.jobs.service import Service, TooManyRequests
from tests.simulation.jobs.workload import CHILD, DAY_S, JOBS, Application

COMMON = ("kills", "freezes", "partitions", "lost messages", "service errors", "deployment", "commands")
FAULTS = ("common", "store crash", "lost writes", "worker's clock", "store's clock", "no workers")
WORLDS = [
    (backend, fault)
    for backend in ("store", "local")
    for fault in FAULTS
    if (backend, fault) != ("local", "lost writes")
]
# The first fault is delayed until the jobs have registered.
FIRST_FAULT_S = 2.0
FREEZE_MAX_S = 25.0
# An outage of the service spans several scheduled runs.
OUTAGE_S = 25.0
EVENTS_MAX = 120_000
# These limits differ from their production values so that a short simulation reaches them.
REDUCED_LIMITS = {
    "sweep.DETAILS_KEPT": 2,
    "sweep.HISTORY_LENGTH": 3,
    "submission.ENTRIES_PER_BATCH": 3,
    "execution.slots.SHORT_S": 2.0,
    "execution.slots.RECENT_S": 20.0,
    "admin.health.NO_WORKER_S": 0.0,
}

Program = Callable[["World", tenure.aio.Coordinator], Awaitable[None]]


class World:
    """One simulation run for one seed. ``jobs`` and ``common`` override the random choices.

    Attributes:
        submitted: when the submission of each run was first confirmed.
        due: the due time of each delayed run.
        cancelled: the runs that an operator has tried to cancel.
        forgotten: the submitted runs whose ids the store is allowed to have forgotten.
        erased: the idempotency keys of the duplicates whose records the store has lost.
        disturbed_at: the end of the last store outage or clock fault. The health check may be late until then.
        stopping: the workers that have started shutting down but have not finished.
    """

    def __init__(
        self,
        backend: str,
        fault: str,
        seed: int,
        jobs: Sequence[str] = (),
        common: Sequence[str] | None = None,
        faults_s: float = 45.0,
    ) -> None:
        self.timeline = timeline = Timeline(f"{backend} {fault} {seed}")
        self.random = draw = timeline.random
        self.fault = fault
        self.common = [each for each in COMMON if draw.random() < 0.6] if common is None else common
        self.calm_at = 80.0 if fault == "no workers" else faults_s
        self.network, self.service = Network(timeline), Service(timeline)
        self.server = SimulatedStore(self.network) if backend == "store" else SimulatedNode(self.network)
        names = list(jobs) or draw.sample(sorted(JOBS), draw.choice((1, 2, 3)))
        if {"billing", "exports"} & {*names} and "booking" not in names and not jobs:
            names.append("booking")
        self.application = Application(timeline, self.service, names, draw.choice((60.0, 7 * DAY_S, 7 * DAY_S)))
        self.application.limits.undisturbed = fault == "common" and {*self.common} <= {"service errors", "deployment"}
        self.version = 1
        self.numbers = itertools.count()
        self.submitted: dict[Run, float] = {}
        self.due: dict[Run, float] = {}
        self.cancelled: set[Run] = set()
        self.skipped: dict[str, set[datetime]] = {}
        self.forgotten: set[Run] = set()
        self.erased: set[str] = set()
        self.disturbed_at = 0.0
        self.paused_at: dict[str, float] = {}
        self.stopping: list[str] = []
        self._workers: dict[Process, asyncio.Future[None]] = {}
        self._victims: dict[Process, Program] = {}
        self._started: list[tuple[Process, Backend]] = []
        self._no_workers_until = 0.0
        self._crash_due = False

    @property
    def calm(self) -> bool:
        return self.timeline.now >= self.calm_at

    def run(self) -> Observer:
        with contextlib.ExitStack() as stack:
            for limit, value in REDUCED_LIMITS.items():
                stack.enter_context(mock.patch(f"tenure.jobs.{limit}", value))
            stack.enter_context(_logging_to(self.timeline))
            stack.callback(self.close)
            process, coordinator = self.connect("observer")
            observer = Observer(self, coordinator)
            watching = process.spawn(observer.watch())
            for _ in range(self.random.choice((1, 2, 3, 3))):
                self._start(World._work)
            self._start(clients.submit_runs)
            if "commands" in self.common:
                self._start(clients.give_commands)
            if self.fault == "lost writes" and self.random.random() < 0.7:
                self._start(clients.answer_incidents)
            self.timeline.at(FIRST_FAULT_S, self._begin_faults)
            for self.events in range(EVENTS_MAX):
                self.timeline.step()
                if watching.done():
                    watching.result()
                    break
            else:
                observer.stuck.append(f"a process is in a busy loop at {self.timeline.now:.1f}")
            observer.unsafe += [*self.timeline.crashes, *self.application.limits.violations]
        return observer

    # Processes.

    def connect(self, name: str) -> tuple[Process, tenure.aio.Coordinator]:
        process = Process(self.timeline, name)
        backend = self.server.connect(process)
        self._started.append((process, backend))
        return process, tenure.Coordinator(backend).aio

    def _start(self, program: Program) -> None:
        if program is World._work and self.timeline.now < self._no_workers_until:
            self.timeline.at(self._no_workers_until - self.timeline.now + 0.001, self._start, program)
            return
        process, coordinator = self.connect(f"{program.__name__.strip('_').partition('_')[0]}-{len(self._started)}")
        self._victims[process] = program
        if program is World._work:
            self._workers[process] = process.create_future()

        async def main() -> None:
            try:
                await program(self, coordinator)
            except Exception:
                self.timeline.crashes.append(traceback.format_exc())

        process.spawn(main())

    async def _work(self, coordinator: tenure.aio.Coordinator) -> None:
        process: Any = asyncio.get_running_loop()
        jobs = self.application.define(coordinator, self.version).values()
        for job in jobs:
            job.start()
        await self._workers[process]
        await asyncio.gather(*(job.close() for job in jobs))
        await coordinator.close()
        process.kill()

    def close(self) -> None:
        self.network.on_write = self.service.on_call = lambda process: None
        length = len(self.timeline.trace)
        for process, backend in self._started:
            backend.shutdown.begin(0.0, lambda: None)
            backend.shutdown.end()
            backend.loop.post(backend.shutdown._stop)
            process.dispose()
        self.server.machine.dispose()
        del self.timeline.trace[length:]

    # Fault injection. All faults end by ``calm_at``.

    def _begin_faults(self) -> None:
        draw, at, span_s = self.random, self.timeline.at, self.calm_at - FIRST_FAULT_S
        self.network.loss = draw.choice((0.003, 0.02)) if "lost messages" in self.common else 0.0
        self.service.failure_rate = draw.choice((0.1, 0.3)) if "service errors" in self.common else 0.0
        # Most faults are injected at the riskiest moments, around a service call or a write.
        self.service.on_call = lambda process: self._inject_fault(process) if draw.random() < 0.06 else None
        self.network.on_write = self._on_write
        at(span_s - LATE_MAX_S, setattr, self.network, "loss", 0.0)
        at(span_s, setattr, self.service, "failure_rate", 0.0)
        for _ in range(2):
            at(
                draw.uniform(0, span_s),
                lambda: self._inject_fault(draw.choice(list(self._victims))) if self._victims else None,
            )
        if "service errors" in self.common and any(
            spec.children and spec.every for spec in self.application.specs.values()
        ):
            at(begins_s := draw.uniform(0, span_s / 2), self.service.go_down, min(OUTAGE_S, span_s - begins_s))
        if "deployment" in self.common:
            at(draw.uniform(0, span_s - 15), self._deploy)
        if self.fault == "no workers":
            at(draw.uniform(0, 10), self._kill_all_workers)
        elif self.fault in ("store crash", "lost writes"):
            for _ in range(draw.choice((1, 1, 2))):
                at(draw.uniform(0, span_s - 10), setattr, self, "_crash_due", True)
        elif self.fault.endswith("clock"):
            at(draw.uniform(0, span_s - 15), self._set_clock)

    def _on_write(self, process: Process) -> None:
        draw = self.random
        if self._crash_due and not self.calm and draw.random() < 0.1:
            self._crash_due = False
            self.timeline.at(draw.uniform(0.0, 0.03), self._crash_store)
        elif draw.random() < 0.006:
            self._inject_fault(process)

    def _inject_fault(self, process: Process) -> None:
        draw, now = self.random, self.timeline.now
        kinds = [each for each in self.common if each in ("kills", "freezes", "partitions")]
        if self.calm or not kinds or process not in self._victims:
            return
        kind, seconds = draw.choice(kinds), min(self.calm_at - now, draw.uniform(0.1, draw.choice((8, FREEZE_MAX_S))))
        self.timeline.note(f"FAULT {kind} {process.name} {seconds:.1f}")
        if kind == "kills":
            self._kill(process)
        elif kind == "freezes":
            process.freeze(seconds)
        else:
            process.cut_off_until = max(process.cut_off_until, now + seconds)

    def _kill(self, process: Process) -> None:
        process.kill()
        program = self._victims.pop(process)
        if program is not World._work or self._workers.pop(process, None) is not None:
            self.timeline.at(min(self.calm_at - self.timeline.now, self.random.uniform(0, 4)), self._start, program)

    def _kill_all_workers(self) -> None:
        self.timeline.note("FAULT all workers die")
        self._no_workers_until = self.calm_at
        for process in list(self._workers):
            self._kill(process)

    def _deploy(self) -> None:
        """Perform a rolling deployment. All processes started from now on use the new job version."""
        self.timeline.note("FAULT deployment")
        self.version += 1
        for place, process in enumerate(self._workers):
            self.timeline.at(4.0 * place + self.random.uniform(0, 4), self._replace, process)

    def _replace(self, process: Process) -> None:
        if (stop := self._workers.pop(process, None)) is not None:
            self.timeline.note(f"FAULT {process.name} shuts down")
            process.call_soon(stop.set_result, None)
            self.stopping.append(process.name)
            process.on_death.append(lambda: self.stopping.remove(process.name))
            self.timeline.at(self.random.uniform(0, 2), self._start, World._work)

    def _crash_store(self) -> None:
        draw, down_s = self.random, self.random.choice((0.05, 0.5, 2.0, 5.0))
        self.disturbed_at = self.timeline.now + down_s + GRACE_S
        if self.fault == "lost writes" and isinstance(self.server, SimulatedStore):
            last_s = min(draw.choice((0.05, 1.0, 5.0, 20.0)), self.timeline.now - FIRST_FAULT_S)
            self.timeline.note(f"FAULT the store loses {last_s:.2f} s of writes, and is down for {down_s:.1f} s")
            for key in self.server.lose_writes(last_s, down_s):
                _, kind, name, id, *_ = [*key.split("/"), "", "", ""]
                if kind == "run" and id.startswith("run-") and not name.endswith(CHILD):
                    self.forgotten.add((name, id))
                elif kind == "duplicate":
                    self.erased.add(id)
        else:
            self.timeline.note(f"FAULT the store crashes, and is down for {down_s:.1f} s")
            self.server.crash(down_s)
        if "kills" in self.common and draw.random() < 0.3:
            for process in list(self._victims):
                self._kill(process)

    def _set_clock(self) -> None:
        """Skew a worker's or the store's clock. Backoffs use the store's clock, so its error also delays the work."""
        draw, lasts_s = self.random, self.random.uniform(1, 15)
        machine: Process | None
        if self.fault == "store's clock":
            machine, error_s = self.server.machine, draw.choice((5.0, 25.0))
            self.disturbed_at = self.timeline.now + lasts_s + error_s
            self.service.extra_key_s = error_s
        else:
            machine, error_s = draw.choice(list(self._victims) or [None]), draw.choice((5.0, 90.0, 30 * DAY_S))
            if machine is None or draw.random() < 0.4:
                # A new process does not know the store's clock yet.
                self._start(World._work)
                machine = self._started[-1][0]
        machine.wall_ahead = draw.choice((-error_s, error_s))
        self.timeline.note(f"FAULT the clock of {machine.name} is ahead by {machine.wall_ahead} s for {lasts_s:.1f} s")
        self.timeline.at(lasts_s, setattr, machine, "wall_ahead", 0.0)


class _Trace(logging.Handler):
    """Copies log records to the trace, and treats any exception not caused by the application as an engine crash."""

    def __init__(self, timeline: Timeline) -> None:
        super().__init__()
        self._timeline = timeline

    def emit(self, record: logging.LogRecord) -> None:
        self._timeline.note(f"{getattr(asyncio._get_running_loop(), 'name', '')} logs {record.getMessage()}")
        error = record.exc_info[1] if record.exc_info else None
        expected = (tenure.NotDone, TooManyRequests, TimeoutError, tenure.CoordinationError)
        if error is not None and not isinstance(error, expected) and NOT_STORED not in str(error):
            self._timeline.crashes.append(self.format(record))


@contextlib.contextmanager
def _logging_to(timeline: Timeline) -> Iterator[None]:
    with mock.patch.multiple(logging.getLogger("tenure"), handlers=[_Trace(timeline)], propagate=False):
        yield
