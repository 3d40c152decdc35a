"""``coordinator.jobs``: what operators see of jobs, and what they can tell them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import replace
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, get_args

from tenure.core import arguments
from tenure.core.errors import Unavailable, UsageError, VersionConflictError
from tenure.core.jobs.bell import ring
from tenure.core.jobs.ledger import Ledger, Store, job_name
from tenure.core.jobs.registry import PREFIX, About, JobState, about_key, open_runs, state_of
from tenure.core.jobs.runs import (
    RESULT_MAX_BYTES,
    Doubt,
    Marker,
    RunRecord,
    RunState,
    State,
    Suspect,
    Verdict,
    as_json,
    version_of,
)
from tenure.core.jobs.schedules import Control, RunLog, change_control, log_key, token_of
from tenure.core.runtime.steps import settled, without_loop
from tenure.core.values import Record

P = ParamSpec("P")
T = TypeVar("T")

# A job registers a moment after ``start`` has returned.
REGISTERING_S: Final = (0.02, 0.08, 0.2, 0.7)
# A schedule's run is written down a moment before its function is called. ``pause`` gives such a run this long to get going.
STARTING_S: Final = 0.25
# How long ``retry`` waits for a process that only looks at the run.
LEASE_WAIT_S: Final = 2.0


class AsyncJobs:
    """``Jobs`` for tasks: await each verb."""

    def __init__(self, coordinator: Any) -> None:
        self._coordinator = coordinator
        self._store = Store(coordinator)

    async def names(self, prefix: str = "") -> list[str]:
        """All jobs and schedules that have registered, sorted. That includes the entries of Celery beat and APScheduler."""
        return sorted(about.name for _, about in await self._store.all(About, PREFIX) if about.name.startswith(prefix))

    async def state(self, name: str) -> JobState:
        """Its times, its next run, its last runs, their progress and the last error. Raises as ``pause``."""
        return await state_of(self._store, await self._about(name))

    async def run(self, name: str, id: str) -> RunState:
        """One run of a job, open or ended. Raises UsageError if it is not known."""
        found = await Ledger(self._coordinator, name).state(id)
        if found is None:
            raise UsageError(f"job {name!r} has no run {id!r}", "it has ended long ago, or was never submitted")
        return found

    async def runs(self, name: str | None = None, *, state: State | None = None) -> Iterator[RunState]:
        """The open runs of one job or of all, oldest first.

        Args:
            state: only runs in this state. With ``"done"`` or ``"cancelled"`` you get those that have ended and are still remembered.
        """
        if state is not None and state not in get_args(State):
            raise UsageError(f"state={state!r} is not known", f"give one of {', '.join(get_args(State))}")
        kind = "done" if state in ("done", "cancelled") else "open"
        store = self._store
        listed = (
            [name]
            if name is not None
            else [key.split("/")[2] async for key, _ in store.rows(store.records.list(f"job/{kind}/"))]
        )
        found: list[RunState] = []
        for each in sorted(set(listed)):
            ledger = Ledger(self._coordinator, each)
            found += (
                await _ended_runs(ledger) if kind == "done" else [run.shown(each) for run in await open_runs(ledger)]
            )
        return (run for run in found if state in (None, run.state))

    async def resolve(
        self, name: str, id: str, *, done: bool, result: object = None, new_key: bool = False, token: int | None = None
    ) -> None:
        """Say whether the call happened that a run is in doubt about. The run then goes on.

        Before you say ``done=False``, end the process that ``Doubt.node_id`` names. If it is only frozen, it may still make the call.

        Args:
            done: True: it happened, and the step returns ``result``. False: the step calls again.
            new_key: call again with another idempotency key, because the service remembers an error under this one.
            token: ``Doubt.token`` of the call that you have checked. Give it, so that your answer cannot settle a later call.

        Raises:
            UsageError: the run is not in doubt.
            VersionConflictError: the doubt is about another call by now, or somebody has given another answer first.
        """
        ledger = Ledger(self._coordinator, name)
        if arguments.flag(done, "done") and arguments.flag(new_key, "new_key"):
            raise UsageError("a step that is done needs no new key", "give done=False, or leave new_key out")
        if not done and result is not None:
            raise UsageError("a step that is not done has no result", "give done=True, or leave result out")
        verdict = Verdict(
            done, "person", ledger.now(), as_json(result, "the result", RESULT_MAX_BYTES), new_key=new_key
        )
        run = await _existing(ledger, id)
        if (doubt := run.doubt(name)) is None:
            raise UsageError(f"run {id!r} of {name!r} is {run.state}, not in doubt", "look at it again")
        if token not in (None, doubt.token):
            raise VersionConflictError(
                f"run {id!r} is in doubt about the call with token {doubt.token}, not {token}", "check that call"
            )
        stands = await ledger.decide(ledger.verdict_key(run, doubt.key, doubt.token), verdict)
        await ledger.ring()
        if replace(stands, at=verdict.at, by="person") != verdict:
            answer = "done" if stands.done else "not done"
            raise VersionConflictError(
                f"run {id!r} has an answer already: {answer}, from a {stands.by}", "that answer stands"
            )

    async def twice(self, name: str | None = None) -> list[Doubt]:
        """The calls that may have happened twice, oldest first. A sender lists its call here if it wakes up and was overruled.

        A call stays on this list for as long as ``JobOptions.keep`` says.
        """
        found = await self._store.all(Suspect, "job/twice/" if name is None else f"job/twice/{job_name(name)}/")
        return sorted((suspect.shown() for _, suspect in found), key=lambda doubt: doubt.sent)

    async def retry(self, name: str, id: str, *, version: int | None = None) -> None:
        """Let a run go on now, with all its tries. Steps that are done stay done, and a doubt stays a doubt.

        Args:
            version: hand the run to this version of the job, after a rollback.

        Raises:
            UsageError: there is no such open run.
            Unavailable: a process works on it.
        """
        ledger, wanted = Ledger(self._coordinator, name), None if version is None else version_of(version)
        async with ledger.holding(id, wait_time=LEASE_WAIT_S) as lease:
            if lease is None:
                raise Unavailable(f"run {id!r} of {name!r} is running", "wait until this try has ended")
            run = await _existing(ledger, id)
            run.state, run.tries, run.wake, run.version = "ready", 0, None, wanted or run.version
            if run.aside is not None:
                run.aside.version = wanted or run.aside.version
            for step in run.steps.values():
                step.unfit = False
            await ledger.write(ledger.key("open", id), run, lease)
        await ledger.ring()

    async def cancel(self, name: str, id: str) -> None:
        """End an open run for good. If it is running, it stops before one of its next steps or items, within about ``poll`` seconds.

        A run that finishes within that time is done all the same. Items that it has set aside are runs of their own, and go on.
        Raises UsageError if there is no such open run.
        """
        ledger = Ledger(self._coordinator, name)
        run = await _existing(ledger, id)
        async with ledger.holding(id) as lease:
            marker, key = Marker.of(run, "cancelled", ledger.now()), ledger.key("done", id)
            first = None if await ledger.create(key, marker, lease) else await ledger.marker(id)
            if first is not None and not first.ends(run):
                # The marker is that of an earlier run with this id.
                await ledger.write(key, marker, lease)
            elif first is not None and first.state == "done":
                raise UsageError(f"run {id!r} of {name!r} is done", "it has ended before it could be cancelled")
            if lease is not None:
                await settled(ledger.records.delete(ledger.key("open", id), lease=lease))
        await ledger.ring()

    async def pause(self, name: str, *, below: int | None = None) -> None:
        """Let no further run begin, in any process. Times that pass meanwhile are left out. Submitted runs wait.

        A job's loop stops after its present item, and goes on after ``resume``. Any other run that has begun goes on.

        Args:
            below: pause only the processes whose ``version`` of the job is lower than this.

        Raises:
            UsageError: nobody has registered this name.
        """
        lowest = None if below is None else version_of(below, "below")
        about = await self._about(name)
        if lowest is not None and about.kind != "job":
            raise UsageError(f"{name!r} has no versions: its kind is {about.kind}", "leave below out")

        def paused(control: Control, *_: object) -> Control:
            return (
                replace(control, paused=True, pauses=control.pauses + 1)
                if lowest is None
                else replace(control, below=lowest)
            )

        await change_control(self._store, name, paused)
        if about.kind == "schedule":
            runs = RunLog.read(name, await self._store.get(log_key(name))).runs
            await self._store.sleep(STARTING_S if runs and runs[0].outcome == "running" else 0.0)

    async def resume(self, name: str) -> None:
        """End every pause. The next scheduled run is for the first time after now. Raises as ``pause``."""
        await self._about(name)

        def resumed(control: Control, _: object, now_ms: int) -> Control:
            return replace(control, paused=False, below=0, resumed_ms=now_ms if control.paused else control.resumed_ms)

        await change_control(self._store, name, resumed)

    async def run_now(self, name: str) -> None:
        """Ask for one run, even during a pause. One of the processes that have the job begins within five seconds.

        If a run is under way, the new one follows it. If no process has the job, the first one to start it runs at once. If you ask again
        before the run begins, there is still one run. Raises as ``pause``, and for a job without times.
        """
        if (await self._about(name)).times is None:
            raise UsageError(f"job {name!r} has no times", "submit a run with an id instead")

        def requested(control: Control, newest: Record | None, now_ms: int) -> Control:
            if control.requests(name, newest):
                # Written again, so it no longer counts as a request from a backup.
                return control
            # A job names the run after this time, or the millisecond after it.
            return replace(control, run_after=token_of(newest), requested_ms=max(now_ms, control.requested_ms + 2))

        await change_control(self._store, name, requested)
        await ring(self._store)

    async def _about(self, name: str) -> About:
        for pause in (0.0, *REGISTERING_S):
            await self._store.sleep(pause)
            if (about := await self._store.read(About, about_key(name))) is not None:
                return about
        raise UsageError(
            f"no job is registered as {name!r}", "a job registers when it starts; `tenure jobs list` shows the names"
        )


async def _existing(ledger: Ledger, id: str) -> RunRecord:
    run = await ledger.run(id)
    if run is None:
        raise UsageError(f"job {ledger.name!r} has no open run {id!r}", "it has ended, or was never submitted")
    return run


async def _ended_runs(ledger: Ledger) -> list[RunState]:
    markers = sorted(
        (marker for _, marker in await ledger.all(Marker, ledger.prefix("done"))), key=lambda marker: marker.at
    )
    return [marker.shown(ledger.name) for marker in markers]


def _blocking(verb: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(verb)
    def for_threads(self: Jobs, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return without_loop(verb(self._steps, *args, **kwargs))

    return for_threads


class Jobs:
    """``coordinator.jobs``: the jobs and schedules of all processes. Each verb may also raise the errors of ``Records``."""

    def __init__(self, coordinator: Any) -> None:
        self._steps = AsyncJobs(coordinator)

    names = _blocking(AsyncJobs.names)
    state = _blocking(AsyncJobs.state)
    run = _blocking(AsyncJobs.run)
    runs = _blocking(AsyncJobs.runs)
    resolve = _blocking(AsyncJobs.resolve)
    twice = _blocking(AsyncJobs.twice)
    retry = _blocking(AsyncJobs.retry)
    cancel = _blocking(AsyncJobs.cancel)
    pause = _blocking(AsyncJobs.pause)
    resume = _blocking(AsyncJobs.resume)
    run_now = _blocking(AsyncJobs.run_now)
