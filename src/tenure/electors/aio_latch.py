"""The asyncio latch: it leads for as long as it can, instead of for one action.

It waits for the name, leads, calls your callbacks, releases the name, and waits again.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from tenure.core import arguments
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.lease import AsyncLease, note_end
from tenure.core.limits import RENEWED_LEASE_S
from tenure.core.values import Outcome
from tenure.electors import context
from tenure.electors.base import AnyCoordinator
from tenure.electors.callables import check_async
from tenure.electors.cancellation import LossFuture, give_back, keep_private, until_done
from tenure.electors.options import ElectionOptions
from tenure.electors.run import ElectorRun
from tenure.electors.tasks import AsyncState
from tenure.observe.listeners import ElectionListener

log = logging.getLogger(__name__)

# The pause after an immediate error. An outage is no such error: the latch goes on waiting.
PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 8.0
WAIT_S: Final = arguments.WAIT_MAX_MS / 1000

AsyncCallback = Callable[[AsyncLease], object]
C = TypeVar("C")
P = ParamSpec("P")
T = TypeVar("T")


class AsyncLeaderLatch(AsyncState):
    """Lead a name for as long as possible. If leadership is lost, the latch waits for the name again.

    Use a latch for one name and one event loop. The arguments are those of ``LeaderLatch``; the callbacks are functions or coroutine
    functions, and run one after the other, each in a task of its own, under the latch's lease.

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
        on_elected: AsyncCallback | None = None,
        on_lost: AsyncCallback | None = None,
        listeners: Iterable[ElectionListener] = (),
        history: ElectionListener | None = None,
        metrics: ElectionListener | None = None,
    ) -> None:
        super().__init__(coordinator, options_of_latch(options), listeners=listeners, history=history, metrics=metrics)
        self._on_elected = checked_callback(on_elected, "on_elected")
        self._on_lost = checked_callback(on_lost, "on_lost")
        self._lease: AsyncLease | None = None
        self._task: asyncio.Task[None] | None = None
        self._closed: asyncio.Future[None] | None = None
        self._closing = False
        self._over = False
        # Tasks that wait until the latch leads.
        self._waiting: set[asyncio.Future[None]] = set()
        # The lease of the running callback.
        self._calling: AsyncLease | None = None
        # The current or most recent period of leadership.
        self._run: ElectorRun[None] = ElectorRun("")

    def for_tenant(self, tenant_id: str) -> AsyncLeaderLatch:
        """Return a latch for one tenant's names. See ``LeaderElector.for_tenant``. Raises UsageError once this latch is started."""
        refuse_started(self._task is not None or self._closing)
        twin = super().for_tenant(tenant_id)
        twin._waiting = set()
        return twin

    async def start(self, name: str) -> None:
        """Start the latch in a task of its own, and return at once. Errors as in ``LeaderLatch.start``."""
        refuse_started(self._task is not None or self._closing)
        stored = self._full_name(name)
        self._latch_request()
        self._closed = asyncio.get_running_loop().create_future()
        self._task = asyncio.get_running_loop().create_task(
            self._take_part(stored, self._closed), name=f"tenure {stored}"
        )

    async def run(self, name: str, work: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Await ``work(*args, **kwargs)`` whenever this latch leads ``name``, until the work has ended by itself.

        If the lease is lost, the work is cancelled, and begins again when the latch leads again. The work runs after ``on_elected``, in a
        task of its own, under the latch's lease. The returned value and the errors are those of ``LeaderLatch.run``.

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
        on_elected, on_lost = self._on_elected, self._on_lost
        working: asyncio.Task[T] | None = None
        ended: asyncio.Task[T] | None = None

        async def begin(lease: AsyncLease) -> None:
            nonlocal working
            await self._call(on_elected, lease)
            if self.is_leader:
                working = asyncio.get_running_loop().create_task(_worked(lease, work, args, kwargs))
                keep_private(working)
                working.add_done_callback(partial(look, lease))

        def look(lease: AsyncLease, done: asyncio.Task[T]) -> None:
            nonlocal ended
            if not lease.lost.is_set() and not self._closing:
                ended = done
                error = (
                    RuntimeError("the work was cancelled, but not by the latch")
                    if done.cancelled()
                    else done.exception()
                )
                if error is not None:
                    self._run.failed(error)
                self.begin_close()
            elif not done.cancelled() and (error := done.exception()) is not None:
                log.warning("latch.work_interrupted name=%s token=%d error=%r", lease.name, lease.token, error)

        async def end(lease: AsyncLease) -> None:
            given_up = None
            if working is not None and not working.done():
                working.cancel()
                # The name is released when this returns, so nothing may cut this wait short.
                given_up = await until_done(working)
            await self._call(on_lost, lease)
            if given_up is not None:
                raise given_up

        # The latch's task takes its first step after this one has waited for something. If ``start`` refuses, nothing is changed.
        await self.start(name)
        self._on_elected, self._on_lost = begin, end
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
        """The lease that the latch leads under; None while it does not lead, and as soon as it is being closed."""
        lease = self._lease
        return None if lease is None or lease.lost.is_set() or self._closing else lease

    @property
    def is_leader(self) -> bool:
        """Whether the latch leads now, by this process's own clock. You may ask from any thread."""
        return self.lease is not None

    async def wait(self, timeout: arguments.Seconds | None = None) -> bool:
        """Wait until the latch leads. See ``LeaderLatch.wait``."""
        limit_s = None if timeout is None else arguments.limit_s(timeout, "timeout")
        if self._task is None and not self._closing:
            raise UsageError("this latch was not started", "await start(name) first")

        loop = asyncio.get_running_loop()
        until = None if limit_s is None else loop.time() + limit_s
        while not (self.is_leader or self._over or self._closing):
            news: asyncio.Future[None] = loop.create_future()
            self._waiting.add(news)
            try:
                # In Python 3.10 and 3.11, ``wait_for`` loses a cancellation that comes together with the result. This does not.
                woken, _ = await asyncio.wait({news}, timeout=None if until is None else max(0.0, until - loop.time()))
            finally:
                self._waiting.discard(news)
            if not woken:
                break
        return self.is_leader

    @property
    def _announced(self) -> AsyncLease | None:
        """The lease that the callbacks know, until the last of them has returned."""
        return self._calling or self._lease

    async def close(self) -> None:
        """Close the latch: if it leads, ``on_lost`` is called, and the name is released. Idempotent.

        This waits until the name is released, unless a callback of the latch, or a task that it started, calls it. Cancelling the
        wait does not stop the close.
        """
        self.begin_close()
        lease = self._announced
        own = lease is not None and context.current_lease(lease.name) is lease
        if self._task is not None and not own:
            await asyncio.wait({self._task})

    async def ended(self) -> None:
        """Wait until it takes part no more."""
        if self._task is not None:
            await asyncio.wait({self._task})

    def begin_close(self) -> None:
        self._closing = True
        if self._closed is None:
            self._end()
        elif not self._closed.done():
            self._closed.set_result(None)
            # A callback of the latch may be in ``wait``, and ``close`` waits for that callback.
            self._announce()

    async def __aenter__(self) -> AsyncLeaderLatch:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await.
            self.begin_close()
        else:
            await self.close()

    def _end(self) -> None:
        self._over = True
        self._announce()

    def _announce(self) -> None:
        """Wake the tasks in ``wait``, which look for themselves."""
        for news in self._waiting:
            if not news.done():
                news.set_result(None)

    async def _take_part(self, stored: str, closed: asyncio.Future[None]) -> None:
        pause_s = PAUSE_S
        try:
            while not self._closing:
                run: ElectorRun[None] = ElectorRun(stored, self._listeners)
                try:
                    lease = await self._granted(stored, closed)
                except UsageError as error:
                    # The coordinator is closed, or an option is wrong: trying again does not help.
                    log.warning("latch.ended name=%s error=%s", stored, error)
                    return
                except Exception as error:
                    # A ``node_id`` function may raise anything.
                    run.unanswered(error)
                    known = isinstance(error, CoordinationError)
                    log.warning(
                        "latch.retry name=%s in_s=%g error=%s",
                        stored,
                        pause_s,
                        error,
                        exc_info=None if known else error,
                    )
                    await asyncio.wait({closed}, timeout=pause_s)
                    pause_s = min(2 * pause_s, PAUSE_MAX_S)
                    continue
                pause_s = PAUSE_S
                if lease is not None:
                    await self._hold(run, lease, closed)
        except Exception:
            log.exception("latch.broke name=%s", stored)
        finally:
            self._end()

    async def _granted(self, stored: str, closed: asyncio.Future[None]) -> AsyncLease | None:
        """Wait until the name is granted. Returns None if the latch is closed before."""
        asking = asyncio.get_running_loop().create_task(self._aio.acquire(stored, **self._latch_request()))
        keep_private(asking)
        try:
            while not asking.done():
                await asyncio.wait({asking} if closed.done() else {asking, closed}, return_when=asyncio.FIRST_COMPLETED)
                if closed.done():
                    asking.cancel()
        except BaseException:
            asking.cancel()
            asking.add_done_callback(_let_go)
            raise
        return None if asking.cancelled() else asking.result()

    def _latch_request(self) -> dict[str, Any]:
        request = self._request()
        if request["node_id"] is not None:
            arguments.node_id(request["node_id"])
        return {**request, "wait_time": WAIT_S, "auto_extend": True}

    async def _hold(self, run: ElectorRun[None], lease: AsyncLease, closed: asyncio.Future[None]) -> None:
        self._run = run
        run.granted(lease)
        try:
            if not self._closing and run.may_begin():
                await self._lead(run, lease, closed)
        except GeneratorExit:
            # The loop is gone, so this must not await.
            self._lease = None
            run.released = True
            lease.release_soon(run.outcome())
            raise
        finally:
            await give_back(run, lease)
        if run.given_up is not None:
            raise run.given_up

    async def _lead(self, run: ElectorRun[None], lease: AsyncLease, closed: asyncio.Future[None]) -> None:
        alarm = LossFuture(lease)
        context.push(lease)
        self._lease = lease
        self._announce()
        try:
            await self._call(self._on_elected, lease)
            await asyncio.wait({alarm.future, closed}, return_when=asyncio.FIRST_COMPLETED)
            run.completed(None)
        except BaseException as error:
            run.failed(error)
            raise
        finally:
            alarm.disarm()
            self._lease = None
            self._announce()
            if not isinstance(run.error, GeneratorExit):
                await self._call(self._on_lost, lease)
            context.remove(lease)

    async def _call(self, callback: AsyncCallback | None, lease: AsyncLease) -> None:
        if callback is None:
            return
        self._calling = lease
        try:
            task = asyncio.get_running_loop().create_task(_called(callback, lease))
            keep_private(task)
            given_up = await until_done(task)
        finally:
            self._calling = None
        try:
            task.result()
        except (Exception, asyncio.CancelledError) as error:
            if given_up is None or isinstance(error, Exception):
                log.exception("latch.callback_raised name=%s token=%d", lease.name, lease.token)
                self._run.callback_raised(error)
        if given_up is not None:
            raise given_up


async def _worked(
    lease: AsyncLease, work: Callable[..., Awaitable[T]], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> T:
    try:
        return await work(*args, **kwargs)
    except BaseException as error:
        note_end(error, lease)
        raise


async def _called(callback: AsyncCallback, lease: AsyncLease) -> None:
    made = callback(lease)
    if inspect.isawaitable(made):
        await made


def _let_go(asking: asyncio.Task[AsyncLease | None]) -> None:
    """Release a lease that was granted just when the latch was cancelled."""
    if not asking.cancelled() and asking.exception() is None and (lease := asking.result()) is not None:
        lease.release_soon(Outcome.NOT_STARTED)


def options_of_latch(options: ElectionOptions | None) -> ElectionOptions:
    """A latch renews its lease, so by default it is short: its length only says how long nobody leads after a crash."""
    return ElectionOptions(lease_time=RENEWED_LEASE_S) if options is None else options


def refuse_started(started: bool) -> None:
    if started:
        raise UsageError("this latch was started or closed before", "make a new one")


def checked_callback(callback: C, field: str) -> C:
    """Return the callback. Raises UsageError if it cannot be called."""
    if callback is not None and not callable(callback):
        raise UsageError(f"{field} is {type(callback).__name__}, not a callable", "give a function of the lease")
    return callback
