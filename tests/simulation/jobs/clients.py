"""Simulated clients that are active during the faults: submitters, and operators who issue random commands."""

from __future__ import annotations

import asyncio
import contextlib
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

import tenure
from tenure.jobs.admin.status import RunState
from tenure.jobs.decorators import AsyncJob
from tenure.runtime.errors import CoordinationError
from tests.simulation.jobs.backends import SimulatedStore
from tests.simulation.jobs.processes import START
from tests.simulation.jobs.workload import CHILD

if TYPE_CHECKING:
    from tests.simulation.jobs.world import World

RESUBMIT_S = 15.0
# The longest delay exceeds the shorter retention.
DELAYS_S = (0.5, 3.0, 3.0, 10.0, 10.0, 30.0, 30.0, 125.0)


async def submit_runs(world: World, coordinator: tenure.aio.Coordinator) -> None:
    process: Any = asyncio.get_running_loop()
    jobs = world.application.define(coordinator, world.version)
    names = [name for name, spec in world.application.specs.items() if not spec.every and not name.endswith(CHILD)]
    while names and not world.calm:
        name = process.random.choice(names)
        for _ in range(1 if world.application.specs[name].children else process.random.choice((1, 1, 3))):
            process.spawn(_submit(world, jobs[name], f"run-{next(world.numbers)}"))
        await asyncio.sleep(process.random.uniform(0.0, 6.0))


async def _submit(world: World, job: AsyncJob, id: str) -> None:
    """Submit a run until the submission is confirmed, and sometimes submit it again afterwards."""
    process: Any = asyncio.get_running_loop()
    timeline, draw, run = world.timeline, process.random, (job.name, id)
    began, when = timeline.now, _choose_delay(world, run) if world.application.specs[job.name].delays else {}
    args = world.application.specs[job.name].args_of(id)
    while timeline.now < began + RESUBMIT_S and not world.calm:
        with contextlib.suppress(CoordinationError):
            try:
                await (job.run(id, *args) if draw.random() < 0.15 and not when else job.submit(id, *args, **when))
            finally:
                if timeline.now > began + world.application.retention_s:
                    world.forgotten.add(run)
            timeline.note(f"{process.name} has submitted {job.name} {id}")
            world.submitted.setdefault(run, timeline.now)
            if draw.random() < 0.75:
                return
        await asyncio.sleep(draw.uniform(0.0, 6.0))


def _choose_delay(world: World, run: tuple[str, str]) -> dict[str, Any]:
    """Return random ``at`` or ``delay`` arguments. ``delay`` is avoided when the store's clock is faulty."""
    delay_s = world.random.choice(DELAYS_S)
    due = world.due[run] = world.application.limits.due[run] = world.timeline.now + delay_s
    if world.fault != "store's clock" and world.random.random() < 0.5:
        return {"delay": delay_s}
    return {"at": datetime.fromtimestamp(START + due, timezone.utc)}


async def give_commands(world: World, coordinator: tenure.aio.Coordinator) -> None:
    process: Any = asyncio.get_running_loop()
    while not world.calm:
        with contextlib.suppress(CoordinationError):
            await _command(world, coordinator)
        with contextlib.suppress(CoordinationError):
            await _catch_up(world, coordinator)
        await asyncio.sleep(process.random.uniform(0.0, 4.0))


async def _command(world: World, coordinator: tenure.aio.Coordinator) -> None:
    process: Any = asyncio.get_running_loop()
    jobs, draw = coordinator.jobs, process.random
    name = draw.choice(list(world.application.specs))
    command = draw.choice(("pause", "resume", "resume", "run_now", "retry", "cancel", "resolve", "resolve", "resolve"))
    if command in ("pause", "resume", "run_now"):
        world.timeline.note(f"{process.name}: {command} {name}")
        await getattr(jobs, command)(name)
        if command == "pause":
            # The job may be resumed before the observer's next poll.
            world.paused_at[name] = world.timeline.now
        return
    runs = list(await jobs.runs())
    if command == "resolve":
        for run in runs:
            await resolve_truthfully(world, coordinator, run)
    elif runs:
        run = draw.choice(runs)
        world.timeline.note(f"{process.name}: {command} {run.job} {run.id}")
        if command == "cancel":
            world.cancelled.add((run.job, run.id))
        else:
            world.application.limits.due.pop((run.job, run.id), None)
        await getattr(jobs, command)(run.job, run.id)


async def _catch_up(world: World, coordinator: tenure.aio.Coordinator) -> None:
    """Sometimes make up a time that was skipped earlier, which must not repeat anything."""
    process: Any = asyncio.get_running_loop()
    jobs, draw = coordinator.jobs, process.random
    name = draw.choice(list(world.application.specs))
    spec = world.application.specs[name]
    if spec.every and draw.random() < 0.5:
        # The times are remembered, so that some are requested again after they were made up.
        known = world.skipped.setdefault(name, set())
        known.update(time for each in (await jobs.state(name)).skipped for time in (each.first, each.last))
        if known:
            await jobs.run_now(name, due := draw.choice(sorted(known)))
            world.timeline.note(f"{process.name}: make up {name} {due}")


async def answer_incidents(world: World, coordinator: tenure.aio.Coordinator) -> None:
    """Answer while the faults last, so that an answer can itself be lost or overtaken by another event."""
    process: Any = asyncio.get_running_loop()
    while not world.calm:
        with contextlib.suppress(CoordinationError):
            await answer_truthfully(world, coordinator)
        await asyncio.sleep(process.random.uniform(0.0, 8.0))


async def answer_truthfully(world: World, coordinator: tenure.aio.Coordinator) -> None:
    if (incident := await coordinator.jobs.incident()) is None:
        return
    assert isinstance(world.server, SimulatedStore)
    since = incident.since.timestamp() - START if incident.since else 0.0
    lost = [written for written, undone in world.server.rollbacks if undone >= since]
    restored_to = datetime.fromtimestamp(START + min(lost), timezone.utc) if lost else None
    world.timeline.note(f"answer {incident} restored_to={restored_to}")
    await coordinator.jobs.answer_incident(
        "restored" if lost else "nothing_lost", restored_to=restored_to, id=incident.id
    )


async def resolve_truthfully(world: World, coordinator: tenure.aio.Coordinator, run: RunState) -> None:
    """Resolve an in-doubt run according to what the service actually received.

    Contrary to the advice in the docs, the worker that made the call is not stopped first.
    """
    if (doubt := run.doubt) is not None:
        done = world.service.has_seen(doubt.key)
        world.timeline.note(f"resolve {doubt} done={done}")
        await coordinator.jobs.resolve(
            run.job, run.id, done=done, result=doubt.key if done else None, token=doubt.token
        )
