"""The simulation's safety and liveness checks, made by a fault-free process that reads ``coordinator.jobs``.

After the last fault, the observer also acts as the only operator. It resumes paused jobs, and otherwise only reacts to
what ``problems()`` reports. The exception is a hanging call in a job without a timeout: that run is cancelled
immediately, to keep the simulation short.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import tenure
from tenure.core.problems import Problem
from tenure.jobs.admin.api import job_problems
from tenure.jobs.admin.status import RunState
from tenure.jobs.model.times import ms_of, run_id
from tenure.jobs.storage import JobStorage, run_key
from tenure.jobs.storage.encoding import decode_run
from tenure.runtime.errors import CoordinationError, UsageError
from tests.simulation.jobs.clients import answer_truthfully, resolve_truthfully
from tests.simulation.jobs.processes import START
from tests.simulation.jobs.service import Effect
from tests.simulation.jobs.workload import LATE_AFTER_S, LEASE_S, MAY_NEED_OPERATOR, root_of

if TYPE_CHECKING:
    from tests.simulation.jobs.world import World

# All work must be finished this long after the last fault, unless its calls alone take nearly as long.
FINISH_S = 90.0
# Runs that share a resource execute sequentially, so each one extends the deadline by its maximum duration.
TURN_S = 3.0
# The mean duration of a call to the service, rounded up.
CALL_S = 0.5
# A job with pending work that has been inactive for this long must be reported by ``problems()``.
STUCK_S = LATE_AFTER_S + 2 * LEASE_S + 8.0
POLL_S = 4.7
NOT_STORED = "its result could not be stored"
DEATHS = "workers died during its attempts"

Run = tuple[str, str]


class Observer:
    """Watches a simulation and collects violations.

    Attributes:
        unsafe, stuck: the safety violations and the liveness violations.
        hidden: the cases in which work was stuck but the health check reported no problem.
    """

    def __init__(self, world: World, coordinator: tenure.aio.Coordinator) -> None:
        self._world, self._coordinator, self._jobs = world, coordinator, coordinator.jobs
        self._timeline, self._application = world.timeline, world.application
        self.unsafe: list[str] = []
        self.stuck: list[str] = []
        self.hidden: list[str] = []
        self.ended: dict[Run, str] = {}
        self.listed: set[str] = set()

    async def watch(self) -> None:
        """Poll until all work has finished or the deadline has passed."""
        world, left = self._world, ["the observer has never reached the store"]
        while self._timeline.now < world.calm_at + self._allowed_s() and left:
            await asyncio.sleep(POLL_S)
            with contextlib.suppress(CoordinationError):
                left = await self._poll()
        self.stuck += left
        # An abandoned call may have reported a duplicate while the last poll was in progress.
        with contextlib.suppress(CoordinationError):
            self.listed |= {each.key for each in await self._jobs.duplicates()}
        self.unsafe += [*self._repeated(), *([] if left else self._missing())]

    def _allowed_s(self) -> float:
        specs = self._application.specs
        turns = sum("resources" in specs[name].options or name == "endless" for name, _ in self._world.submitted)
        delay_s = max([0.0, *(due - self._world.calm_at for due in self._world.due.values())])
        return max(FINISH_S, STUCK_S + self._backlog_s()) + TURN_S * turns + delay_s

    def _backlog_s(self) -> float:
        """Return how long one worker needs for the busiest job's calls since the last fault. Repeats do not count."""
        seconds: defaultdict[str, float] = defaultdict(float)
        for effect, calls in self._world.service.calls.items():
            spec = self._application.specs[effect.job]
            is_periodic = self._application.specs[root_of(effect.job, effect.id)[0]].every
            if not is_periodic and any(call.took_effect and call.began > self._world.calm_at for call in calls):
                seconds[effect.job] += CALL_S / spec.options.get("concurrency", 4)
        return max(seconds.values(), default=0.0)

    async def _poll(self) -> list[str]:
        """Poll the jobs once, and return a description of each piece of unfinished work."""
        world = self._world
        self.listed |= {each.key for each in await self._jobs.duplicates()}
        await self._cancel_hanging()
        await self._notice_late_cancellations()
        left = await self._unfinished()
        if not world.calm:
            if any(self._is_stuck(name, since) for (name, _), since in left.items()):
                self._check_health(left, await job_problems(self._coordinator))
            return ["the faults have not ended"]
        problems = await job_problems(self._coordinator)
        self._check_health(left, problems)
        for problem in problems:
            await self._handle_problem(problem)
        found = [f"{name} {id} is not finished" for name, id in left] + [each.message for each in problems]
        for name, spec in self._application.specs.items():
            if spec.every and self._application.active_at[name] < world.calm_at:
                found.append(f"{name} has not run since the last fault")
                await self._read_job(name, [])
        return found or await self._leftovers()

    async def _cancel_hanging(self) -> None:
        for over, (name, id, *_) in list(self._world.service.hanging.items()):
            process: Any = over.get_loop()
            if process.dead or "timeout" in self._application.specs[name].options:
                continue
            self._world.cancelled.add((name, id))
            with contextlib.suppress(UsageError):
                await self._jobs.cancel(name, id)
            found = await JobStorage(self._coordinator).find(name, id)
            if (found is None or found.state != "cancelled") and not over.done():
                # Another worker has finished the run, so only the service can end this call.
                over.set_result(None)

    async def _notice_late_cancellations(self) -> None:
        """A run that was done can be reopened by lost writes, and then be cancelled."""
        if self._world.fault != "lost writes":
            return
        for run in sorted(run for run in self._world.cancelled if self.ended.get(run) == "done"):
            found = await JobStorage(self._coordinator).peek(run_key(*run))
            if found is not None and found.state == "cancelled":
                self.ended[run] = "cancelled"

    def _expected(self) -> Iterator[tuple[Run, float]]:
        """Yield every run that must finish, along with the time at which it became due."""
        world = self._world
        yield from (
            (run, max(at, world.due.get(run, 0.0))) for run, at in world.submitted.items() if run not in world.forgotten
        )
        for name, spec in self._application.specs.items():
            until = min(self._timeline.now, world.calm_at)
            for at in range(spec.every, int(until) + 1, spec.every) if spec.every else ():
                yield (name, run_id(ms_of(START + at))), at

    async def _unfinished(self) -> dict[Run, float]:
        left = {run: since for run, since in self._expected() if run not in self.ended}
        for name, id in list(left):
            with contextlib.suppress(UsageError):
                state = (await self._jobs.run(name, id)).state
                if state in ("done", "cancelled") or (state == "failed" and self._application.specs[name].is_schedule):
                    self.ended[name, id] = state
        for name in sorted({name for name, id in left if (name, id) not in self.ended}):
            with contextlib.suppress(UsageError):
                await self._read_job(name, [id for job, id in left if job == name])
        return {run: since for run, since in left.items() if run not in self.ended}

    async def _read_job(self, name: str, ids: list[str]) -> None:
        job = await self._jobs.state(name)
        if job.paused:
            self._world.paused_at[name] = self._timeline.now + POLL_S
            if self._world.calm:
                await self._jobs.resume(name)
        for run in job.runs:
            if run.ended is not None:
                self.ended[name, run_id(ms_of(run.due.timestamp()))] = run.outcome.replace("completed", "done")
        for skipped in job.skipped:
            first, last = (run_id(ms_of(each.timestamp())) for each in (skipped.first, skipped.last))
            for id in (id for id in ids if first <= id <= last):
                self.ended.setdefault((name, id), skipped.reason)
                if skipped.reason == "missed" and self._application.specs[name].options.get("catch_up") == "all":
                    self.stuck.append(f"{name} {id} was skipped instead of caught up")
                elif skipped.reason == "lost_writes" and self._world.fault != "lost writes":
                    self.stuck.append(f"{name} {id} was skipped, although the store has lost nothing")

    def _is_stuck(self, name: str, due_since: float) -> bool:
        paused_at = self._world.paused_at.get(name, 0.0)
        since = max(due_since, self._application.active_at[name], paused_at, self._world.disturbed_at)
        return self._timeline.now - since > STUCK_S

    def _check_health(self, left: dict[Run, float], problems: list[Problem]) -> None:
        for (name, id), since in left.items():
            if self._is_stuck(name, since) and not any(
                each.subject == name or each.kind == "incident" for each in problems
            ):
                self.hidden.append(f"at {self._timeline.now:.0f} {name} {id} is stuck, but its job has no problem")

    async def _handle_problem(self, problem: Problem) -> None:
        """Handle a problem with only the actions that an operator is expected to take."""
        name, jobs = problem.subject, self._jobs
        if problem.kind == "incident":
            if self._world.fault != "lost writes":
                self.stuck.append("an incident is open, although the store has lost nothing")
            await answer_truthfully(self._world, self._coordinator)
        elif problem.kind == "duplicate":
            self.listed |= {each.key for each in await jobs.duplicates(name)}
            await jobs.dismiss_duplicates(name)
        elif problem.kind == "in_doubt":
            for run in await jobs.runs(name, state="in_doubt"):
                gave_up = run.attempts >= self._application.specs[name].options.get("max_attempts", math.inf)
                if run.doubt is not None and (run.doubt.step in MAY_NEED_OPERATOR or gave_up):
                    await resolve_truthfully(self._world, self._coordinator, run)
        elif "--only skipped" in problem.message and (spec := self._application.specs[name]).is_schedule:
            if spec.options.get("catch_up") != "all":
                self.stuck.append(f"{name} asks for an operator, although its next run makes up for a lost one")
            await jobs.dismiss_skipped(name)
        elif problem.kind == "failed":
            for run in await jobs.runs(name, state="failed"):
                if NOT_STORED in str(run.error):
                    await self._supply_result(run)
                elif "max_attempts" in self._application.specs[name].options or DEATHS in str(run.error):
                    await jobs.retry(name, run.id)

    async def _supply_result(self, run: RunState) -> None:
        step = str(run.error).split("'")[1]
        if step in MAY_NEED_OPERATOR:
            calls = self._world.service.calls[Effect(run.job, run.id, step)]
            await self._jobs.resolve(run.job, run.id, done=True, result=calls[-1].key, step=step)

    async def _leftovers(self) -> list[str]:
        storage = JobStorage(self._coordinator)
        for name in self._application.specs:
            if (await self._jobs.state(name)).paused:
                await self._jobs.resume(name)
                return [f"{name} is paused"]
        # This does not use the index, so that it also finds a run that is missing from it.
        runs = [decode_run(key, record) for key, record in await storage._records("job/run/")]
        left = [f"{run.job} {run.id} is {run.state}" for run in runs if not run.finished or run.owner]
        return left + [f"{name} has not shut down" for name in self._world.stopping]

    # Safety.

    def _repeated(self) -> Iterator[str]:
        world = self._world
        for (name, id), count in self._application.starts.items():
            if count > 1 and self._application.specs[name].is_schedule:
                yield f"the schedule {name} has started {count} times for {id}"
        for effect, calls in world.service.calls.items():
            if (count := world.service.count(effect)) < 2 or root_of(effect.job, effect.id) in world.forgotten:
                continue
            # A late call can only be reported by the worker that made it, so it is exempt if that worker died.
            unreported = any(call.overtaken and call.took_effect and not call.reported for call in calls)
            if not unreported and not any(call.key in self.listed | world.erased for call in calls):
                yield f"{effect} has happened {count} times, and is not listed as a duplicate"

    def _missing(self) -> Iterator[str]:
        world = self._world
        for (name, id), state in self.ended.items():
            if state == "cancelled" and (name, id) not in world.cancelled:
                yield f"{name} {id} is cancelled, but nobody has asked for that"
            for effect in self._application.effects(name, id) if state == "done" else ():
                excused = (effect.job, effect.id) in world.cancelled or (name, id) in world.forgotten
                if not world.service.count(effect) and not excused:
                    yield f"{effect} has not happened, although its run is done"
