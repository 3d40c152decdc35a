"""``coordinator.jobs``: what operators see of jobs, and the commands that they can give."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, get_args

from tenure.core import arguments
from tenure.core.arguments import Seconds
from tenure.core.coordinator import AsyncCoordinator, Coordinator
from tenure.core.errors import CoordinationError, Unavailable, UsageError, VersionConflictError
from tenure.core.runtime.steps import without_loop
from tenure.jobs import health, states, status
from tenure.jobs.client import add_run, new_run, not_submittable
from tenure.jobs.definition import version_of
from tenure.jobs.executor import LEASE_WAIT_S, has_ended
from tenure.jobs.health import Problem
from tenure.jobs.records import (
    PAUSES_KEPT,
    RESULT_MAX_BYTES,
    Control,
    Cursor,
    Pause,
    Registration,
    Resolution,
    State,
    Step,
    StoredRun,
)
from tenure.jobs.status import Doubt, JobState, RunFailure, RunState
from tenure.jobs.storage import JobStorage, job_name, run_lease_name, slot
from tenure.jobs.times import ms_of
from tenure.jobs.values import RunId, id_text, pack

P = ParamSpec("P")
T = TypeVar("T")

# A job registers a moment after ``start`` has returned.
REGISTERING_S: Final = (0.02, 0.08, 0.2, 0.7)
# ``retry`` waits this long for a worker that is only repeating a lookup, or is about to finish.
OWNER_WAIT_S: Final = (0.05, 0.15, 0.3, 0.5, 1.0)
CANCELLING_KEPT: Final = 100


class AsyncJobs:
    """``Jobs`` for asyncio: await each method."""

    def __init__(self, coordinator: Coordinator | AsyncCoordinator) -> None:
        self._storage = JobStorage(coordinator)

    # Looking.

    async def names(self, prefix: str = "") -> list[str]:
        """The names of all registered jobs and schedules, sorted. That includes the entries of Celery beat and APScheduler."""
        found = await self._storage.read_all(Registration)
        return sorted(about.name for about in found.values() if about.name.startswith(prefix))

    async def state(self, name: str) -> JobState:
        """A job's schedule, its next run, its recent and open runs, and its workers. Raises UsageError if it is not registered."""
        await self._registration(name)
        for job in await status.read_status(self._storage, name):
            if job.unreadable is not None:
                raise UsageError(f"job {name!r} cannot be read: {job.unreadable}", "see coordinator.jobs.problems()")
            return status.job_state(job)
        raise _unknown(name)

    async def problems(self) -> list[Problem]:
        """Everything that needs a person, the most urgent first. An empty list means that all work is being done.

        The dashboard, the metrics, the alerts and the exit status of ``tenure jobs list`` all show this same list.
        """
        jobs = await status.read_status(self._storage)
        return health.problems(jobs, self._storage.now())

    async def run(self, name: str, id: RunId) -> RunState:
        """One run of a job, open or finished. Raises UsageError if there is no such run."""
        found = await status.read_run(self._storage, job_name(name), id_text(id))
        if found is None:
            raise UsageError(f"job {name!r} has no run {id!r}", await self._why_missing(name))
        return found

    async def runs(self, name: str | None = None, *, state: State | None = None) -> Iterator[RunState]:
        """The open runs of one job or of all, oldest first.

        Args:
            state: only runs in this state. With ``"done"`` or ``"cancelled"`` you get the finished runs whose details are still kept.
        """
        if state is not None and state not in get_args(State):
            raise UsageError(f"state must be one of {', '.join(get_args(State))}, got {state!r}", "pass one of these")
        storage, runs = self._storage, list[StoredRun]()
        if state in ("done", "cancelled"):
            for job in sorted(await storage.read_all(Registration)) if name is None else [job_name(name)]:
                runs += sorted(
                    [run async for run in storage.runs(job) if run.state == state], key=lambda run: run.ended or 0
                )
        else:
            opened = await status.read_open_runs(storage, "" if name is None else job_name(name))
            runs = [run for job in sorted(opened) for run in opened[job] if state in (None, run.state)]
        return map(status.run_state, runs)

    async def failures(self, name: str) -> list[RunFailure]:
        """The runs of a job that have had a failure within its ``retention``, newest first, also those that succeeded later.

        It reads all runs that the job keeps, so do not poll it. Raises UsageError if the job is not registered.
        """
        await self._registration(name)
        return await status.read_failures(self._storage, name)

    async def duplicates(self, name: str | None = None) -> list[Doubt]:
        """The calls that may have happened twice, oldest first.

        If you mark a step as not done and the original worker later makes the call, that worker lists it here. A call stays on the list
        for the job's ``retention``, or until you dismiss it.
        """
        found = await self._storage.duplicates("" if name is None else job_name(name))
        return [status.duplicate_call(each) for each in found]

    # Commands for one run.

    async def submit(
        self, name: str, id: RunId, *args: object, at: datetime | None = None, delay: Seconds | None = None
    ) -> bool:
        """``Job.submit`` for a service that does not have the job's code. Any version of the job may execute the run.

        Raises UsageError also if no job is registered under this name, which happens when its first worker starts.
        """
        run = new_run(self._storage, job_name(name), id, args, at, delay)
        if (await self._registration(name)).kind != "job":
            raise not_submittable(name)
        return await add_run(self._storage, run)

    async def resolve(
        self,
        name: str,
        id: RunId,
        *,
        done: bool,
        result: object = None,
        new_key: bool = False,
        token: int | None = None,
        step: str | None = None,
    ) -> None:
        """Record whether an in-doubt step took effect. The run then continues.

        It also works for a failed run whose last call has an unknown outcome. Before you pass ``done=False``, stop the process that
        ``Doubt.node_id`` names, because it may only be frozen, and still make the call.

        Args:
            done: True: it happened, and the step returns ``result``. False: the step calls again.
            new_key: call again with another idempotency key, because the service remembers an error under this one.
            token: ``Doubt.token`` of the call that you have checked. Pass it, so that your answer cannot settle a later call.
            step: the name of the step. If a run has failed because a step's result could not be stored, pass that step's name
                with ``done=True`` and ``result``. You can omit it if the run has no other such step and no doubt.

        Raises:
            UsageError: the run is not in doubt.
            VersionConflictError: the doubt is about another call by now, or somebody has given a different answer first.
        """
        if arguments.flag(done, "done") and arguments.flag(new_key, "new_key"):
            raise UsageError("a step that is done needs no new key", "pass done=False, or omit new_key")
        if not done and result is not None:
            raise UsageError("a step that is not done has no result", "pass done=True, or omit result")
        id, stored = id_text(id), pack(result, "the result", RESULT_MAX_BYTES)
        storage, run = self._storage, await self._open_run(name, id)
        supplies = done and token is None and (result is not None or step)
        if supplies and (missing := _step_without_result(run, step)) is not None:
            missing.result, missing.result_missing, missing.first_sent = stored, False, None
            await storage.apply(run, states.retried(run))
            return
        # Until a worker has applied a resolution, repeating it is harmless, and contradicting it is reported as such.
        undecided = run.state in ("in_doubt", "failed") or await storage.resolutions(run)
        if (call := status.open_call(run)) is None or not undecided:
            raise UsageError(f"run {id!r} of {name!r} is {run.state}, not in doubt", "look at it again")
        if step not in (None, call.step):
            raise UsageError(f"run {id!r} is in doubt about step {call.step!r}, not {step!r}", "check that step")
        if token not in (None, call.token):
            raise VersionConflictError(
                f"run {id!r} is in doubt about the call with token {call.token}, not {token}", "check that call"
            )
        mine = Resolution(done, "operator", max(storage.clocks()), stored, new_key=new_key)
        stands = await storage.resolve(run, call.key, call.token, mine)
        await storage.wake_if_resolved(name, id)
        if replace(stands, at=mine.at, by="operator") != mine:
            answer = "done" if stands.done else "not done"
            raise VersionConflictError(
                f"run {id!r} has already been resolved as {answer}, by the {stands.by}", "the first resolution stands"
            )

    async def retry(self, name: str, id: RunId, *, version: int | None = None, clear_suspect: bool = False) -> None:
        """Let a run continue now, with all its attempts, also if it was submitted for a later time.

        Steps that are done stay done, and a doubt remains a doubt.

        Args:
            version: hand the run to this version of the job, after a rollback.
            clear_suspect: you have checked that the writes which the store may have lost hide no call of this run. This clears
                ``RunState.suspect_since``, so its steps may call again.

        Raises:
            UsageError: there is no such open run.
            Unavailable: a worker is executing it. Nothing was changed.
        """
        storage, id, wanted = self._storage, id_text(id), None if version is None else version_of(version)
        arguments.flag(clear_suspect, "clear_suspect")
        for pause_s in OWNER_WAIT_S:
            run = await self._open_run(name, id)
            if run.owner is None or await self._was_abandoned(run):
                if clear_suspect:
                    states.clear_suspect(run)
                with contextlib.suppress(VersionConflictError):
                    return await storage.apply(run, states.retried(run, wanted))
            await storage.sleep(pause_s)
        raise Unavailable(f"run {id!r} of {name!r} is running", "wait until this attempt has ended, or pause the job")

    async def _was_abandoned(self, run: StoredRun) -> bool:
        """Whether the owner's lease has ended, and the transactions that it may have fenced."""
        assert run.owner is not None
        if run.single_attempt:
            raise UsageError(f"a run of the schedule {run.job!r} is never repeated", "use run_now for a new one")
        storage = self._storage
        if not await has_ended(storage, run.owner):
            return False
        if (barrier := await storage.acquire(run_lease_name(run.job, run.id), LEASE_WAIT_S)) is not None:
            await storage.release(barrier)
        return barrier is not None

    async def cancel(self, name: str, id: RunId) -> None:
        """End an open run for good. If it is running, it begins no further step or item, and its lease fails.

        A call that has not returned after half a second is given up as at a ``timeout``, so the job's next run can begin beside it.
        The run keeps showing a step whose outcome is unknown. Items that it has split off are runs of their own, and continue.

        Raises UsageError if there is no such open run.
        """
        storage, id, asked = self._storage, id_text(id), False
        run: StoredRun | None = await self._open_run(name, id, undecided_ok=True)
        try:
            while run is not None and not run.finished:
                try:
                    await storage.apply(run, states.cancelled())
                except VersionConflictError:
                    if not asked:
                        # A busy loop writes its run faster than this process can read and write it, so ask its worker.
                        asked = True
                        await storage.change_control(name, functools.partial(_ask_to_cancel, id, True))
                    run = await storage.peek(name, slot(id))
        finally:
            if asked:
                await storage.change_control(name, functools.partial(_ask_to_cancel, id, False))
        await self._record_history(name)
        if run is not None and run.state != "cancelled":
            raise UsageError(f"run {id!r} of {name!r} is {run.state}", "it finished before it could be cancelled")

    async def _record_history(self, name: str) -> None:
        """Concurrent commands would compete for one record, so the first of them writes the runs of the others too."""
        recording = self._storage.shared.recording
        if name not in recording:
            recording.add(name)
            try:
                with contextlib.suppress(CoordinationError):
                    await self._storage.record_history(name)
            finally:
                recording.discard(name)

    async def dismiss_duplicates(self, name: str) -> int:
        """Clear a job's list of possible duplicates after you have dealt with them. Returns how many there were."""
        found = await self._storage.duplicates(job_name(name))
        for each in found:
            await self._storage.delete_duplicate(each)
        return len(found)

    # Commands for a job.

    async def pause(self, name: str, *, below: int | None = None) -> None:
        """Let no further run begin, in any process. Scheduled times inside the pause are skipped, and submitted runs wait.

        A loop stops after its current item, and continues after ``resume``. Any other run that has begun continues.

        Args:
            below: pause only the workers whose ``version`` of the job is lower than this.

        Raises:
            UsageError: no job is registered under this name.
        """
        lowest = None if below is None else version_of(below, "below")
        about = await self._registration(name)
        if lowest is not None and about.kind != "job":
            raise UsageError(f"{name!r} has no versions, because its kind is {about.kind}", "omit below")

        def change(control: Control) -> None:
            if lowest is not None:
                control.below = lowest
            elif not control.request_is_paused:
                start_ms = max(ms_of(self._storage.now()), control.requested_ms + 1)
                if control.paused:
                    # A requested run bypasses the current pause, so it takes a new one to stop that run.
                    control.pauses[-1].end_ms = start_ms
                control.pauses = [*control.pauses, Pause(start_ms)][-PAUSES_KEPT:]

        await self._storage.change_control(name, change)

    async def resume(self, name: str) -> None:
        """End every pause. Times that were missed before the pause are still caught up. Raises as ``pause``."""
        await self._registration(name)

        def change(control: Control) -> None:
            control.below = 0
            if control.paused:
                control.pauses[-1].end_ms = max(control.pauses[-1].start_ms, ms_of(self._storage.now()))

        await self._storage.change_control(name, change)

    async def run_now(self, name: str) -> None:
        """Ask for one more run of a scheduled job, even during a pause, until ``pause`` is called again. It has new idempotency keys.

        If a run is in progress, the new one follows it. If no worker has the job, the first one to start it runs it immediately. Requests
        that are made before the run begins count as one. Raises as ``pause``, and for a job without a schedule.
        """
        if (await self._registration(name)).times is None:
            raise UsageError(f"job {name!r} has no schedule", "submit a run with an id instead")
        followed_ms = (await self._storage.read(Cursor, name) or Cursor()).followed_ms

        def change(control: Control) -> None:
            if control.requested_ms <= followed_ms or control.request_is_paused:
                # The run is named after this time, or the millisecond after it.
                control.requested_ms = max(ms_of(self._storage.now()), followed_ms + 2, control.paused_since_ms or 0)

        await self._storage.change_control(name, change)

    async def forget(self, name: str) -> None:
        """Remove a retired job from the list, with its schedule's position, its history and its pause.

        Raises:
            UsageError: the job is not registered, or still has a worker or open runs.
        """
        job = await self.state(name)
        if job.workers or job.open:
            raise UsageError(
                f"job {name!r} still has {len(job.workers)} workers and {len(job.open)} open runs",
                "stop its workers, and cancel its runs first",
            )
        await self._storage.forget(name)

    # Commands for the whole store.

    async def declare_restore(self, *, since: datetime | None = None, copy: bool = False) -> None:
        """Tell tenure that its data was restored or copied, in case it cannot notice that. Call this before any worker starts.

        Every run that is open or due by now is then treated as suspect, as after a loss of writes that tenure has noticed itself.

        Args:
            since: when the backup was taken, as an aware ``datetime``. None: each run counts from its own last write.
            copy: the original is still in use, as when you copy production to staging. Open runs then wait for an operator.
        """
        if since is not None and (not isinstance(since, datetime) or since.tzinfo is None):
            raise UsageError(f"since must be a datetime with a time zone, got {since!r}", "or omit it")
        await self._storage.declare_loss(0.0 if since is None else since.timestamp(), arguments.flag(copy, "copy"))

    async def _registration(self, name: str) -> Registration:
        slot(name)
        for pause_s in (0.0, *REGISTERING_S):
            await self._storage.sleep(pause_s)
            if (about := await self._storage.read(Registration, name)) is not None:
                return about
        raise _unknown(name)

    async def _open_run(self, name: str, id: str, *, undecided_ok: bool = False) -> StoredRun:
        """``undecided_ok``: do not wait until it is decided whether the store has lost writes."""
        storage = self._storage
        if undecided_ok:
            run = await storage.peek(job_name(name), slot(id))
        else:
            await storage.refresh_controls()
            run = await storage.load(job_name(name), slot(id))
        if run is None or run.finished:
            hint = await self._why_missing(name, "it has finished") if run is None else f"it is {run.state}"
            raise UsageError(f"job {name!r} has no open run {id!r}", hint)
        return run

    async def _why_missing(self, name: str, otherwise: str = "its retention has passed") -> str:
        outbox = self._storage.backend.outbox
        if outbox is not None and name in await self._storage.ask_outbox(outbox.backlog):
            return "it may still be in the outbox, where submissions of this job are waiting until a worker runs"
        return f"it was never submitted, or {otherwise}"


def _step_without_result(run: StoredRun, name: str | None) -> Step | None:
    """The step of a stopped run whose result an operator is supplying."""
    if run.owner is not None or run.state == "ready" or (name is None and run.current.open_step() is not None):
        return None
    found = {each: step for each, step in run.current.steps.items() if step.result_missing and name in (None, each)}
    if len(found) > 1:
        raise UsageError(f"the steps {', '.join(found)} of run {run.id!r} have no result", "pass step= to choose one")
    return next(iter(found.values()), None)


def _unknown(name: str) -> UsageError:
    return UsageError(
        f"no job is registered as {name!r}", "a job registers when it starts; `tenure jobs list` shows the names"
    )


def _ask_to_cancel(id: str, wanted: bool, control: Control) -> None:
    control.cancelling = [*(each for each in control.cancelling if each != id), *[id] * wanted][-CANCELLING_KEPT:]


def _blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method)
    def for_threads(self: Jobs, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return without_loop(method(self._shared, *args, **kwargs))

    return for_threads


class Jobs:
    """``coordinator.jobs``: the jobs and schedules of all processes. Each method may also raise the errors of ``Records``."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._shared = AsyncJobs(coordinator)

    names = _blocking(AsyncJobs.names)
    state = _blocking(AsyncJobs.state)
    problems = _blocking(AsyncJobs.problems)
    run = _blocking(AsyncJobs.run)
    runs = _blocking(AsyncJobs.runs)
    failures = _blocking(AsyncJobs.failures)
    duplicates = _blocking(AsyncJobs.duplicates)
    submit = _blocking(AsyncJobs.submit)
    resolve = _blocking(AsyncJobs.resolve)
    retry = _blocking(AsyncJobs.retry)
    cancel = _blocking(AsyncJobs.cancel)
    dismiss_duplicates = _blocking(AsyncJobs.dismiss_duplicates)
    pause = _blocking(AsyncJobs.pause)
    resume = _blocking(AsyncJobs.resume)
    run_now = _blocking(AsyncJobs.run_now)
    forget = _blocking(AsyncJobs.forget)
    declare_restore = _blocking(AsyncJobs.declare_restore)
