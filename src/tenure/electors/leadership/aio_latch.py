"""The asyncio leader latch, which keeps leadership for as long as possible rather than for a single action.

The latch loops: it waits for the lease, calls ``on_elected``, calls ``on_lost`` when leadership ends, releases the
lease, and waits again.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.api.lease import AsyncLease, mark_if_interrupted
from tenure.core.candidates import Strategy
from tenure.core.limits import RENEWED_LEASE_S
from tenure.core.values import Outcome
from tenure.electors import context
from tenure.electors.callables import check_async
from tenure.electors.leadership.campaign import Campaign, Preference
from tenure.electors.options import ElectionOptions
from tenure.electors.reports.presence import Participation
from tenure.electors.runs.cancellation import LossFuture, hide_task, release_and_wait, until_done
from tenure.electors.runs.run import ElectorRun
from tenure.electors.runs.tasks import AsyncState
from tenure.observe.listeners import ElectionListener
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, UsageError

log = logs.Logger(__name__)

# The backoff after ``acquire`` raises an error. During an outage it does not raise, but keeps waiting.
PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 8.0
SLOW_STOP_S: Final = 5.0
# Work that delays a step-down for this long is published as the election's last error.
STUCK_S: Final = 15.0
WAIT_S: Final = arguments.WAIT_MAX_MS / 1000

AsyncCallback = Callable[[AsyncLease], object]
C = TypeVar("C")
P = ParamSpec("P")
T = TypeVar("T")


class AsyncLeaderLatch(AsyncState):
    """Holds leadership for as long as possible, and competes for it again after losing it.

    A latch serves one lease name on one event loop. The arguments are those of ``LeaderLatch``, except that the
    callbacks may also be coroutine functions. Callbacks run one at a time, each in its own task, and can get the
    latch's lease from ``current_lease``.

    >>> import asyncio, tenure
    >>> async def main() -> bool:
    ...     async with tenure.aio.local() as coordinator, tenure.aio.LeaderLatch(coordinator) as latch:
    ...         await latch.start("scheduler")
    ...         return await latch.wait(5)
    >>> asyncio.run(main())
    True
    """

    def __init__(
        self,
        coordinator: AnyCoordinator,
        options: ElectionOptions | None = None,
        *,
        strategy: Strategy | None = None,
        rank: int = 0,
        weight: float = 1.0,
        metadata: Mapping[str, Any] | None = None,
        preempt_after: arguments.Seconds | None = None,
        on_elected: AsyncCallback | None = None,
        on_lost: AsyncCallback | None = None,
        listeners: Iterable[ElectionListener] = (),
    ) -> None:
        super().__init__(coordinator, latch_options(options), listeners=listeners)
        self._preference = Preference(strategy, rank, weight, metadata, preempt_after)
        self._on_elected = checked_callback(on_elected, "on_elected")
        self._on_lost = checked_callback(on_lost, "on_lost")
        self._lease: AsyncLease | None = None
        self._task: asyncio.Task[None] | None = None
        self._closed: asyncio.Future[None] | None = None
        self._campaign: Campaign | None = None
        # Completes when the current period of leadership is to end in an orderly way, and the latch to compete again.
        self._stepping_down: asyncio.Future[None] | None = None
        self._closing = False
        self._over = False
        # One future for each task that is blocked in ``wait``.
        self._waiting: set[asyncio.Future[None]] = set()
        # The lease that was passed to the callback that is currently running.
        self._calling: AsyncLease | None = None
        # The current or most recent period of leadership.
        self._run: ElectorRun[None] = ElectorRun("")

    def for_tenant(self, tenant_id: str) -> AsyncLeaderLatch:
        """Return a latch for one tenant, as ``LeaderElector.for_tenant`` does. Raises UsageError after ``start``."""
        check_not_started(self._task is not None or self._closing)
        clone = super().for_tenant(tenant_id)
        clone._waiting = set()
        return clone

    async def start(self, name: str) -> None:
        """Start competing for ``name`` in a background task. Raises the same errors as ``LeaderLatch.start``."""
        check_not_started(self._task is not None or self._closing)
        full_name = self._full_name(name)
        self._latch_request()
        self._closed = asyncio.get_running_loop().create_future()
        self._campaign = self._campaign or Campaign(self._aio, full_name, self._preference)
        self._task = asyncio.get_running_loop().create_task(
            self._compete(full_name, self._campaign, self._closed), name=f"tenure {full_name}"
        )

    async def run(self, name: str, work: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Await ``work(*args, **kwargs)`` whenever this latch is the leader for ``name``, until the work finishes.

        If the lease is lost or the latch steps down, the work is cancelled, and it is restarted when the latch becomes
        leader again. It runs in its own task, after ``on_elected``. The return value and errors are those of
        ``LeaderLatch.run``.

        >>> import asyncio, tenure
        >>> async def main() -> str | None:
        ...     async with tenure.aio.local() as coordinator:
        ...         return await tenure.aio.LeaderLatch(coordinator).run("poller", poll)
        >>> async def poll() -> str:
        ...     return "nothing more to poll"
        >>> asyncio.run(main())
        'nothing more to poll'
        """
        check_async(work)
        on_elected = self._on_elected
        on_lost = self._on_lost
        working: asyncio.Task[T] | None = None
        ended: asyncio.Task[T] | None = None

        async def begin(lease: AsyncLease) -> None:
            nonlocal working
            await self._call(on_elected, lease)
            if self.is_leader:
                working = asyncio.get_running_loop().create_task(_run_work(lease, work, args, kwargs))
                hide_task(working)
                working.add_done_callback(partial(on_work_done, lease))

        def on_work_done(lease: AsyncLease, done: asyncio.Task[T]) -> None:
            nonlocal ended
            if not lease.lost.is_set() and not self._is_leaving:
                ended = done
                error = (
                    RuntimeError("the work was cancelled, but not by the latch")
                    if done.cancelled()
                    else done.exception()
                )
                if error is not None:
                    self._run.failed(error)
                self._begin_close()
            elif not done.cancelled() and (error := done.exception()) is not None:
                log.warning("latch.work_interrupted name=%s token=%d error=%r", lease.name, lease.token, error)

        async def end(lease: AsyncLease) -> None:
            interruption = None
            if working is not None and not working.done():
                working.cancel()
                # The lease is released when this callback returns, so wait for the work even if this task is cancelled.
                interruption = await until_done(working)
            await self._call(on_lost, lease)
            if interruption is not None:
                raise interruption

        # Replace the callbacks only after ``start`` succeeds. This is safe because the latch's task cannot run before
        # the next suspension.
        await self.start(name)
        self._on_elected = begin
        self._on_lost = end
        try:
            await self.ended()
        finally:
            await self.close()
        return None if ended is None else ended.result()

    @property
    def started(self) -> bool:
        """Whether ``start`` or ``run`` was called."""
        return self._task is not None

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called."""
        return self._closing

    @property
    def lease(self) -> AsyncLease | None:
        """The current lease, or None if the latch is not the leader or is stepping down or being closed."""
        lease = self._lease
        return None if lease is None or lease.lost.is_set() or self._is_leaving else lease

    @property
    def _is_leaving(self) -> bool:
        stepping_down = self._stepping_down
        return self._closing or (stepping_down is not None and stepping_down.done())

    def _step_down(self, token: int, aside_s: float) -> None:
        """Give up the lease with this token at an operator's request. See ``Campaign.stand_aside``."""
        if self._campaign is not None and self._lease is not None and self._lease.token == token:
            self._campaign.stand_aside(aside_s)
            self._begin_step_down("requested")

    def _begin_step_down(self, reason: str) -> None:
        if self._stepping_down is not None and (lease := self.lease) is not None:
            log.info("latch.stepping_down name=%s token=%d reason=%s", lease.name, lease.token, reason)
            self._stepping_down.set_result(None)
            asyncio.get_running_loop().call_later(SLOW_STOP_S, self._warn_if_still_working, lease)
            asyncio.get_running_loop().call_later(STUCK_S, self._report_if_still_working, lease)

    def _report_if_still_working(self, lease: AsyncLease) -> None:
        if lease is self._callback_lease:
            self._run.observer.raised(
                TimeoutError("the work does not stop for a step-down; it must check is_leader or its stop event")
            )

    def _warn_if_still_working(self, lease: AsyncLease | None) -> None:
        if lease is not None and lease is self._callback_lease:
            log.warning(
                "latch.stop_delayed name=%s hint=the lease is kept until your function or callback returns; "
                "check latch.is_leader or its stop event, because closing and stepping down do not set lease.lost",
                lease.name,
            )

    async def _give_way(self, campaign: Campaign, lease: AsyncLease) -> None:
        if await campaign.preempted(lease):
            self._begin_step_down("preempted")

    @property
    def is_leader(self) -> bool:
        """Whether the latch is currently the leader, according to the local clock. Thread-safe."""
        return self.lease is not None

    async def wait(self, timeout: arguments.Seconds | None = None) -> bool:
        """Wait until the latch is the leader. See ``LeaderLatch.wait``."""
        limit_s = None if timeout is None else arguments.limit_s(timeout, "timeout")
        if self._task is None and not self._closing:
            raise UsageError("this latch was not started", "await start(name) first")

        loop = asyncio.get_running_loop()
        until = None if limit_s is None else loop.time() + limit_s
        while not (self.is_leader or self._over or self._closing):
            wakeup: asyncio.Future[None] = loop.create_future()
            self._waiting.add(wakeup)
            try:
                # Avoid ``wait_for``, which in Python 3.10 and 3.11 swallows a cancellation that coincides with the
                # result.
                woken, _ = await asyncio.wait(
                    {wakeup}, timeout=None if until is None else max(0.0, until - loop.time())
                )
            finally:
                self._waiting.discard(wakeup)
            if not woken:
                break
        return self.is_leader

    @property
    def _callback_lease(self) -> AsyncLease | None:
        """The lease that was passed to the callbacks. It stays available until the last callback has returned."""
        return self._calling or self._lease

    async def close(self) -> None:
        """Close the latch. If it is the leader, call ``on_lost`` and release the lease. Closing twice is harmless.

        This waits for the release, unless it is called from one of the latch's callbacks or a task that they started.
        Cancelling the wait does not stop the latch from closing.
        """
        self._begin_close()
        lease = self._callback_lease
        in_callback = lease is not None and context.current_lease(lease.name) is lease
        if self._task is not None and not in_callback:
            await asyncio.wait({self._task})

    async def ended(self) -> None:
        """Wait until the latch has stopped competing for leadership."""
        if self._task is not None:
            await asyncio.wait({self._task})

    def _begin_close(self) -> None:
        self._closing = True
        if self._campaign is not None:
            self._campaign.withdraw()
        if self._closed is None:
            self._end()
        elif not self._closed.done():
            self._closed.set_result(None)
            # Wake the waiters now, because a callback may be blocked in ``wait`` while ``close`` waits for that
            # callback.
            self._wake_waiters()

    async def __aenter__(self) -> AsyncLeaderLatch:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await.
            self._begin_close()
        else:
            await self.close()

    def _end(self) -> None:
        self._over = True
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        """Wake the tasks in ``wait``, so that they check the latch's state again."""
        for wakeup in self._waiting:
            if not wakeup.done():
                wakeup.set_result(None)

    async def _compete(self, full_name: str, campaign: Campaign, closed: asyncio.Future[None]) -> None:
        pause_s = PAUSE_S
        observer = self._observer or Participation(
            self._aio, full_name, "latch", self.options, self._preference.strategy, self._step_down
        )
        try:
            while not self._closing:
                run: ElectorRun[None] = ElectorRun(full_name, self._listeners, observer)
                try:
                    lease = await self._wait_for_lease(campaign, closed)
                except UsageError as error:
                    # The coordinator is closed or an option is invalid, so retrying would not help.
                    log.warning("latch.ended name=%s error=%s", full_name, error)
                    return
                except Exception as error:
                    # Catch any exception, because a user-supplied ``node_id`` function may raise anything.
                    run.acquire_failed(error)
                    known = isinstance(error, CoordinationError)
                    log.warning(
                        "latch.retry name=%s in_s=%g error=%s",
                        full_name,
                        pause_s,
                        error,
                        exc_info=None if known else error,
                    )
                    await asyncio.wait({closed}, timeout=pause_s)
                    pause_s = min(2 * pause_s, PAUSE_MAX_S)
                    continue
                pause_s = PAUSE_S
                if lease is not None:
                    await self._hold(run, campaign, lease, closed)
        except Exception:
            log.exception("latch.failed name=%s", full_name)
        finally:
            campaign.withdraw()
            if observer is not self._observer:
                observer.leave()
            self._end()

    async def _wait_for_lease(self, campaign: Campaign, closed: asyncio.Future[None]) -> AsyncLease | None:
        """Wait for the lease. Returns None if the latch is closed first."""
        acquiring = asyncio.get_running_loop().create_task(campaign.acquire(self._latch_request()))
        hide_task(acquiring)
        try:
            while not acquiring.done():
                await asyncio.wait(
                    {acquiring} if closed.done() else {acquiring, closed}, return_when=asyncio.FIRST_COMPLETED
                )
                if closed.done():
                    acquiring.cancel()
        except BaseException:
            acquiring.cancel()
            acquiring.add_done_callback(_release_late_grant)
            raise
        return None if acquiring.cancelled() else acquiring.result()

    def _latch_request(self) -> dict[str, Any]:
        request = self._request()
        if request["node_id"] is not None:
            arguments.node_id(request["node_id"])
        return {**request, "wait_time": WAIT_S, "auto_extend": True}

    async def _hold(
        self, run: ElectorRun[None], campaign: Campaign, lease: AsyncLease, closed: asyncio.Future[None]
    ) -> None:
        self._run = run
        run.granted(lease)
        try:
            if not self._closing and run.may_begin():
                await self._lead(run, campaign, lease, closed)
        except GeneratorExit:
            # The coroutine is being closed, so it must not await.
            self._lease = None
            run.released = True
            lease._release_soon(run.outcome())
            raise
        finally:
            await release_and_wait(run, lease)
        if run.interruption is not None:
            raise run.interruption

    async def _lead(
        self, run: ElectorRun[None], campaign: Campaign, lease: AsyncLease, closed: asyncio.Future[None]
    ) -> None:
        loss = LossFuture(lease)
        context.push(lease)
        loop = asyncio.get_running_loop()
        giving_way = loop.create_task(self._give_way(campaign, lease))
        hide_task(giving_way)
        self._stepping_down = stepping_down = loop.create_future()
        self._lease = lease
        self._wake_waiters()
        try:
            await self._call(self._on_elected, lease)
            await asyncio.wait({loss.future, closed, stepping_down}, return_when=asyncio.FIRST_COMPLETED)
            run.completed(None)
        except BaseException as error:
            run.failed(error)
            raise
        finally:
            loss.disarm()
            self._lease = None
            self._wake_waiters()
            if not isinstance(run.error, GeneratorExit):
                giving_way.cancel()
                await self._call(self._on_lost, lease)
            context.remove(lease)

    async def _call(self, callback: AsyncCallback | None, lease: AsyncLease) -> None:
        if callback is None:
            return
        self._calling = lease
        try:
            task = asyncio.get_running_loop().create_task(_run_callback(callback, lease))
            hide_task(task)
            interruption = await until_done(task)
        finally:
            self._calling = None
        try:
            task.result()
        except (Exception, asyncio.CancelledError) as error:
            if interruption is None or isinstance(error, Exception):
                log.exception("latch.callback_failed name=%s token=%d", lease.name, lease.token)
                self._run.callback_raised(error)
        if interruption is not None:
            raise interruption


async def _run_work(
    lease: AsyncLease, work: Callable[..., Awaitable[T]], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> T:
    try:
        return await work(*args, **kwargs)
    except BaseException as error:
        mark_if_interrupted(error, lease)
        raise


async def _run_callback(callback: AsyncCallback, lease: AsyncLease) -> None:
    result = callback(lease)
    if inspect.isawaitable(result):
        await result


def _release_late_grant(acquiring: asyncio.Task[AsyncLease | None]) -> None:
    """Release a lease that was granted just when the latch was cancelled."""
    if not acquiring.cancelled() and acquiring.exception() is None and (lease := acquiring.result()) is not None:
        lease._release_soon(Outcome.NOT_STARTED)


def latch_options(options: ElectionOptions | None) -> ElectionOptions:
    """Return ``options``, or a default with a short lease, since the lease time only affects failover time."""
    return ElectionOptions(lease_time=RENEWED_LEASE_S) if options is None else options


def check_not_started(started: bool) -> None:
    if started:
        raise UsageError("this latch has already been started or closed", "create a new latch")


def checked_callback(callback: C, field: str) -> C:
    """Return ``callback`` unchanged. Raises UsageError unless it is callable or None."""
    if callback is not None and not callable(callback):
        raise UsageError(
            f"{field} must be callable, got {type(callback).__name__}", "pass a function that takes the lease"
        )
    return callback
