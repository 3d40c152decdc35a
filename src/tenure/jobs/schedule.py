"""Schedules: a function runs at certain times, each time in one of the processes that have the schedule.

A record says which time was run for last. Only a holder of the schedule's name can write it, and it is written before the function
begins. So each time is run for at most once, whatever fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import inspect
import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import datetime, timedelta, timezone, tzinfo
from typing import Any, Final, overload

from tenure.core import arguments
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.jobs.bell import Bell, bell_of
from tenure.core.jobs.ledger import Store
from tenure.core.jobs.registry import About, register
from tenure.core.jobs.schedules import Control, RunLog, at, control_key, log_key
from tenure.core.jobs.times import AHEAD_MS, RETRY_MS, CatchUp, Plan, zone_of
from tenure.core.limits import RENEWED_LEASE_S
from tenure.core.runtime.env import entropy
from tenure.core.runtime.forks import ending_children, this_process
from tenure.core.runtime.io_thread import on_io_thread
from tenure.core.runtime.steps import settled, without_loop
from tenure.core.values import Record
from tenure.electors import context
from tenure.electors.blocking import LeaderElector
from tenure.electors.callables import check_async, check_returned, check_sync, not_awaitable
from tenure.electors.cancellation import find_holder
from tenure.electors.options import require_one_leader
from tenure.electors.results import ActionFailed, LeaseLost, RunResult, Skipped
from tenure.electors.run import Run
from tenure.electors.tasks import AsyncLeaderElector
from tenure.strategic.elector import CandidateMixin

__all__ = ["AsyncSchedule", "Schedule", "leader_scheduled"]

log = logging.getLogger(__name__)

# The longest sleep. After it, a suspended machine, a changed clock or a request for a run is noticed.
NAP_S: Final = 5.0
# How long a look at requests, or the record of a run's end, may hold up the schedule during an outage.
ASIDE_S: Final = 1.0
# For a request whose process died before it rang the bell.
LOOK_ANYWAY_S: Final = 300.0
UTC: Final = timezone.utc


@overload
def leader_scheduled(
    elector: LeaderElector,
    name: str,
    *,
    every: float | timedelta | None = None,
    cron: str | None = None,
    timezone: str | tzinfo = UTC,
    jitter: float | timedelta = 0.0,
    catch_up: CatchUp = "latest",
) -> Callable[[Callable[[datetime], object]], Schedule]: ...
@overload
def leader_scheduled(
    elector: AsyncLeaderElector,
    name: str,
    *,
    every: float | timedelta | None = None,
    cron: str | None = None,
    timezone: str | tzinfo = UTC,
    jitter: float | timedelta = 0.0,
    catch_up: CatchUp = "latest",
) -> Callable[[Callable[[datetime], Awaitable[object]]], AsyncSchedule]: ...
def leader_scheduled(
    elector: LeaderElector | AsyncLeaderElector,
    name: str,
    *,
    every: float | timedelta | None = None,
    cron: str | None = None,
    timezone: str | tzinfo = UTC,
    jitter: float | timedelta = 0.0,
    catch_up: CatchUp = "latest",
) -> Any:
    """Run the decorated function at certain times, each time in one of the processes that started the schedule.

    The function gets the time it runs for, a ``datetime`` in ``timezone``. Each time begins at most once in all processes together. If the
    function raises, that is logged, and the time is not repeated.

    Args:
        elector: its coordinator and options are used, except for ``wait_time``. The lease is always renewed. If the elector was
            made without options, the lease time is 10 s.
        name: the name to lead. The record ``schedule:<name>`` says which time was run for last.
        every: seconds, 0.1 s to 366 days: the multiples of it since 1970, UTC.
        cron: five fields or a name like ``@daily``, in ``timezone``. Give either ``every`` or ``cron``.
        timezone: the time zone of ``cron``, such as ``"Europe/Berlin"``. A local time that a clock change leaves out runs when the new time
            begins; a daily time that comes twice runs the first time only.
        jitter: seconds, 0 s to 1 day. Each process waits a random part of it before it asks for the name.
        catch_up: what to do about times at which nobody ran, because all processes were down, the cluster was unavailable, or the
            run before took longer. ``"latest"``: run once for the newest of them. ``"all"``: run for each, oldest first.
            ``"none"``: nothing.

    Raises:
        UsageError: when decorated: a bad argument, or a function that does not fit the elector.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     @tenure.leader_scheduled(tenure.LeaderElector(coordinator), "report", every=3600)
    ...     def report(due):
    ...         print("report of", due)
    ...     with report:
    ...         pass  # The program goes on; the schedule runs beside it.
    """
    if not isinstance(elector, (LeaderElector, AsyncLeaderElector)):
        raise UsageError(
            f"the elector of a schedule is {type(elector).__name__}", "give a LeaderElector or an AsyncLeaderElector"
        )
    stored = elector._full_name(name)
    arguments.name(f"schedule:{stored}", "the key of the schedule's record")
    plan = Plan(every, cron, jitter, catch_up, zone_of(timezone))
    require_one_leader(elector.options, "a schedule")
    kind: Any = AsyncSchedule if isinstance(elector, AsyncLeaderElector) else Schedule
    return functools.partial(kind, elector, name, plan)


class ScheduleBase(ABC):
    """The steps that both kinds of schedules share. ``function`` is the decorated function itself."""

    def __init__(self, elector: Any, name: str, plan: Plan, function: Callable[[datetime], Any]) -> None:
        self._elector = copy.copy(elector)
        lease_time = RENEWED_LEASE_S if elector.options is elector._default_options else elector.options.lease_time
        self._elector.options = replace(elector.options, wait_time=0.0, lease_time=lease_time, auto_extend=True)
        self._coordinator: Any = elector._aio if isinstance(elector, AsyncLeaderElector) else elector._coordinator
        self._name = name
        self._full_name: str = elector._full_name(name)
        self._key, self._control_key = log_key(self._full_name), control_key(self._full_name)
        self._plan = plan
        # How long to leave the name to the candidate whose turn it is.
        self._turn_ms = elector.claim_ms if isinstance(elector, CandidateMixin) else 0
        self.function = function
        self._begun = False
        # By token, what the record was before a write that got no reply. If it was applied, its time is still this schedule's to run for.
        self._writing: dict[int, Record | None] = {}
        # The last future time that was warned of.
        self._ahead: int | None = None
        # The version of a request that must not be followed.
        self._void = 0
        self._bell = Bell()
        # The bell's value when this schedule last found no request, and when that was.
        self._heard: bytes | None = None
        self._looked_at = 0.0
        # The newest time that this process knows was run for. It still knows that when the raft group has forgotten.
        self._seen_ms: int | None = None
        # The operators' record, if the time that is due is that of a request.
        self._request: Record | None = None
        self._registered = False

    def _now_ms(self) -> int:
        return _now_ms()

    async def _register(self) -> None:
        """Enter the list of all jobs. That is for people, so a failure only means another try later."""
        if not self._registered:
            with contextlib.suppress(CoordinationError):
                await register(Store(self._coordinator, ASIDE_S), About.of(self._full_name, "schedule", self._plan))
                self._registered = True

    def _time_of_request(self, control: Control, now_ms: int) -> int:
        return now_ms

    async def _prepare(self, due: int, request: Record | None, lease: context.AnyLease) -> None:
        """Called before the time is written down. If it raises, the time is still due."""
        return

    def _began_ms(self, number: int) -> int:
        began: float = self._elector._coordinator.history_began(number)
        return round(began * 1000)

    def _newest(self, record: Record | None) -> Record | None:
        """The record of the newest run that has begun."""
        while record is not None and record.token in self._writing:
            record = self._writing[record.token]
        return record

    def _requested(self, record: Record | None, control: Record | None) -> bool:
        wanted = Control.read(self._full_name, control)
        return (
            control is not None
            and control.version != self._void
            and wanted.requests(self._full_name, self._newest(record))
        )

    def _due(self, record: Record | None, control: Record | None, lease: context.AnyLease | None = None) -> int | None:
        """Return the time to run for, or None. ``lease``: the one to run under, if it is there already."""
        wanted, now_ms, self._request = Control.read(self._full_name, control), self._now_ms(), None
        due = self._scheduled(record, wanted, lease)
        if due is not None or control is None or not self._requested(record, control):
            return due
        if lease is not None and self._began_ms(control.version) != self._began_ms(lease.token):
            # It came with a backup, and may have been followed since.
            self._void = control.version
            return None
        self._request = control
        return self._time_of_request(wanted, now_ms)

    def _scheduled(self, record: Record | None, control: Control, lease: context.AnyLease | None) -> int | None:
        last = RunLog.read(self._full_name, self._newest(record)).last_ms
        self._saw(last)
        now_ms = self._now_ms()
        if last is not None and last - now_ms > AHEAD_MS and last != self._ahead:
            self._ahead = last
            log.warning(
                "schedule.ahead name=%s until=%s: a process whose clock was ahead has run for that time, so nobody runs before it. "
                "Set the clocks. To run earlier, delete the record %s under a lease on the name",
                self._full_name,
                at(last).isoformat(),
                self._key,
            )
        if control.paused:
            return None
        due = self._plan.due(last, now_ms, control.resumed_ms)
        if lease is None or due is None:
            return due
        # After a restore, the raft group does not know what was run for since the backup.
        begun_ms = self._began_ms(lease.token)
        if record is not None and record.token is not None and self._began_ms(record.token) == begun_ms:
            # The same raft group knows the last run, so it does not matter when the group was formed.
            return due
        known = self._plan.due(last, now_ms, control.resumed_ms, begun_ms)
        if known != due and (doubt := self._plan.between(self._seen_ms, begun_ms)):
            log.warning(
                "schedule.left_out name=%s first=%s last=%s formed=%s: the raft group was restored or formed after these times, and does "
                "not know whether they ran. Check that before you run one by hand",
                self._full_name,
                *(at(each).isoformat() for each in (*doubt, begun_ms)),
            )
            if record is not None and self._began_ms(record.version) != begun_ms:
                return self._instead_of(doubt, known)
        return known

    def _instead_of(self, doubt: tuple[int, int], known: int | None) -> int | None:
        """The time to run for if a loss of data hides whether the times in ``doubt`` ran. ``known`` is a later one."""
        return known

    def _saw(self, ran_ms: int | None) -> None:
        if ran_ms is not None:
            self._seen_ms = max(ran_ms, self._seen_ms or 0)

    def _forbids(self, record: Record | None, control: Record | None) -> bool:
        """Whether a pause came while the run was being written down. Look after that write: ``pause`` looks at the run after its own."""
        return Control.read(self._full_name, control).paused and not self._requested(record, control)

    def _begin(self, due: int, record: Record | None, lease: context.AnyLease) -> RunLog:
        """Remember that the run is about to be written down, and return what to write."""
        newest = self._newest(record)
        self._writing[lease.token] = newest
        now_ms = self._now_ms()
        # The clock of whoever made a request may be ahead.
        last_ms = due if self._request is None else min(due, now_ms)
        return RunLog.read(self._full_name, newest).begin(due, last_ms, now_ms, lease.node_id, lease.token)

    def _after(self, result: RunResult[bool]) -> None:
        """Decide after a run when to look again."""
        if isinstance(result, (ActionFailed, LeaseLost)) and result.cause is not None and not self._begun:
            # The record could not be written.
            raise result.cause
        if isinstance(result, ActionFailed):
            log.error("schedule.failed name=%s token=%d", self._full_name, result.token, exc_info=result.cause)
        elif isinstance(result, LeaseLost):
            reason, cause = result.reason, result.cause
            log.warning(
                "schedule.lost name=%s token=%d reason=%s cause=%r", self._full_name, result.token, reason, cause
            )
        if self._begun:
            self._plan.ran(self._now_ms())
        elif isinstance(result, LeaseLost):
            self._plan.again(self._now_ms(), RETRY_MS)
        elif isinstance(result, Skipped) and result.reason == "not_elected":
            # Nobody holds the name. The candidate whose turn it is may be dead, or may have no such schedule.
            self._plan.again(self._now_ms(), self._turn_ms)
        else:
            # The holder may be dead, or may use the name for something else. Look again whether somebody ran.
            self._sleep(held=isinstance(result, Skipped))

    def _sleep(self, error: BaseException | None = None, *, held: bool = False) -> None:
        if error is not None:
            known = isinstance(error, CoordinationError)
            log.warning("schedule.retry name=%s error=%s", self._full_name, error, exc_info=None if known else error)
        share = int.from_bytes(entropy(4), "big") / 2**32
        self._plan.sleep(self._now_ms(), share, failed=held or error is not None)

    def _nap_s(self) -> float:
        # All schedules of a process wake together, so that one fresh read of the bell serves them all.
        together_s: float = self._bell.read_at + NAP_S - self._elector._coordinator.monotonic()
        return min(self._plan.left_ms(self._now_ms()) / 1000, together_s if 0 < together_s < NAP_S else NAP_S)

    @abstractmethod
    async def _lead(self) -> RunResult[bool]:
        """Run ``_tick`` under the schedule's name."""

    @abstractmethod
    async def _call(self, due: datetime) -> None:
        """Call the function."""

    async def _get(self, key: str, timeout: float | None = None) -> Record | None:
        found: Record | None = await settled(self._coordinator.records.get(key, timeout=timeout))
        return found

    async def _put(
        self, log: RunLog, lease: context.AnyLease, over: Record | None, timeout: float | None = None
    ) -> Record:
        put, expected = self._coordinator.records.put, 0 if over is None else over.version
        written: Record = await settled(
            put(self._key, log.encode(), lease=lease, expected_version=expected, timeout=timeout)
        )
        return written

    async def _look(self) -> None:
        """Wake up if somebody asked for a run."""
        now = self._elector._coordinator.monotonic()
        with contextlib.suppress(CoordinationError):
            self._bell = bell_of(self._coordinator)
            rung = await self._bell.hear(Store(self._coordinator, ASIDE_S))
            if rung == self._heard and now - self._looked_at < LOOK_ANYWAY_S:
                return
            control = await self._get(self._control_key, ASIDE_S)
            if control is not None and self._requested(await self._get(self._key, ASIDE_S), control):
                self._plan.wake(self._now_ms())
            else:
                self._heard, self._looked_at = rung, now

    async def _step(self) -> None:
        """After a nap: run if a time is due, or else wake up if somebody asked for a run."""
        await self._register()
        if self._nap_s() > 0:
            await self._look()
            return
        self._begun = False
        try:
            if self._due(await self._get(self._key), await self._get(self._control_key)) is None:
                self._sleep()
            else:
                self._after(await self._lead())
        except UsageError:
            raise
        except Exception as error:
            # A ``node_id`` function may raise anything.
            self._sleep(error)

    async def _tick(self) -> bool:
        lease = context.assert_leader(self._full_name)
        record = await self._get(self._key)
        due = self._due(record, await self._get(self._control_key), lease)
        if due is None:
            return False
        await self._prepare(due, self._request, lease)
        log = self._begin(due, record, lease)
        written = await self._put(log, lease, record)
        if self._forbids(record, await self._get(self._control_key)):
            await self._put(log.left_out(), lease, written)
            self._writing.clear()
            return False
        # The reply may have come after the end of the lease. Then this time is run for under the next lease.
        lease.check()
        self._writing.clear()
        self._begun = True
        self._saw(due)
        try:
            await self._call(at(due).astimezone(self._plan.zone))
        except Exception as error:
            await self._end(log, lease, written, error)
            raise
        await self._end(log, lease, written, None)
        return True

    async def _end(self, log: RunLog, lease: context.AnyLease, written: Record, error: Exception | None) -> None:
        # For people only, so a failure changes nothing.
        with contextlib.suppress(CoordinationError):
            await self._put(
                log.end(self._now_ms(), "completed" if error is None else "failed", error), lease, written, ASIDE_S
            )


class Schedule(ScheduleBase):
    """A thread that runs a function at certain times, made by ``leader_scheduled``. Use it in a ``with``, or call ``start`` and
    ``close``."""

    def __init__(self, elector: LeaderElector, name: str, plan: Plan, function: Callable[[datetime], Any]) -> None:
        check_sync(function)
        super().__init__(elector, name, plan, function)
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None
        self._started_in: object = None

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._thread is not None

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called, on the schedule or on its coordinator."""
        return self._closed.is_set() or self._coordinator.closed

    def _stop_new_runs(self) -> None:
        self._closed.set()

    def start(self) -> None:
        """Start the schedule on a daemon thread, and return at once. Raises UsageError if it was started or closed before."""
        _refuse_started(self._thread is not None or self._closed.is_set())
        self._plan.begin(self._now_ms())
        self._started_in = this_process()
        self._thread = threading.Thread(target=self._run, name=f"tenure {self._full_name}", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the schedule, and wait for a running function. Idempotent.

        It does not wait if the function itself calls it, or on a thread that the function needs.
        """
        if self._started_in not in (None, this_process()):
            # The thread is the parent's.
            return
        self._closed.set()
        own = self._thread is threading.current_thread() or on_io_thread()
        if self._thread is not None and not own:
            self._thread.join()

    def __enter__(self) -> Schedule:
        self.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()

    def _run(self) -> None:
        try:
            while not self._closed.wait(self._nap_s()):
                without_loop(self._step())
        except BaseException:
            # SystemExit, too: it would only end this thread.
            log.exception("schedule.ended name=%s", self._full_name)

    async def _lead(self) -> RunResult[bool]:
        result: RunResult[bool] = self._elector.run_if_leader_result(self._name, lambda: without_loop(self._tick()))
        return result

    async def _call(self, due: datetime) -> None:
        try:
            with ending_children():
                value = self.function(due)
        except Exception:
            raise
        except BaseException as error:
            # SystemExit, too: it would end this thread, and with it all later runs.
            raise _failure(error) from error
        if (refused := check_returned(self.function, value)) is not None:
            raise refused


class AsyncSchedule(ScheduleBase):
    """A task that runs a coroutine function at certain times, made by ``leader_scheduled``. Use it in an ``async with``."""

    def __init__(
        self, elector: AsyncLeaderElector, name: str, plan: Plan, function: Callable[[datetime], Awaitable[Any]]
    ) -> None:
        check_async(function)
        super().__init__(elector, name, plan, function)
        # Belongs to the event loop that starts or closes the schedule.
        self._closing: asyncio.Event | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._task is not None

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called, on the schedule or on its coordinator."""
        return (self._closing is not None and self._closing.is_set()) or self._coordinator.closed

    def start(self) -> None:
        """Start the schedule in a task of the running loop, and return at once. Raises UsageError if it was started or closed
        before."""
        _refuse_started(self._closing is not None)
        self._plan.begin(self._now_ms())
        self._closing = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._run(self._closing), name=f"tenure {self._full_name}")

    async def close(self) -> None:
        """Stop the schedule, and wait for a running function, unless the function itself calls this. Idempotent."""
        self._stop_new_runs()
        if self._task is not None and context.current_lease(self._full_name) is None:
            await asyncio.wait({self._task})

    def _stop_new_runs(self) -> None:
        if self._closing is None:
            self._closing = asyncio.Event()
        self._closing.set()

    async def __aenter__(self) -> AsyncSchedule:
        self.start()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await.
            self._stop_new_runs()
        else:
            await self.close()

    async def _run(self, closed: asyncio.Event) -> None:
        try:
            while not await set_within(closed, self._nap_s()):
                await self._step()
        except Exception:
            log.exception("schedule.ended name=%s", self._full_name)

    async def _lead(self) -> RunResult[bool]:
        run: Run[bool] = await self._elector._run(self._name, self._tick, (), {})
        if run.lease is None:
            await find_holder(run, self._elector._aio)
        if (
            self._begun
            and run.given_up is None
            and not run.cancelled_on_loss
            and isinstance(run.error, asyncio.CancelledError)
        ):
            run.failed(_failure(run.error))
        return run.result()

    async def _call(self, due: datetime) -> None:
        try:
            work = self.function(due)
            if not inspect.isawaitable(work):
                raise not_awaitable(self.function, work)
            await work
        except SystemExit as error:
            # It would end the event loop, and with it all other work.
            raise _failure(error) from error


async def set_within(event: asyncio.Event, seconds: float) -> bool:
    # With a timeout of 0, ``wait_for`` does not look at the event.
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(event.wait(), seconds)
    return event.is_set()


def _failure(error: BaseException) -> Exception:
    """Return the error for a function that raised ``SystemExit``, or another task's ``CancelledError``. It ends this run, not the
    schedule."""
    failure = RuntimeError(f"the function ended in {type(error).__name__}, and the schedule goes on")
    failure.__cause__ = error
    return failure


def _now_ms() -> int:
    return round(datetime.now(UTC).timestamp() * 1000)


def _refuse_started(started: bool) -> None:
    if started:
        raise UsageError("this schedule was started or closed before", "decorate the function again for a new one")
